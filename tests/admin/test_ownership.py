"""What root creates in a service account's directory goes to that account, and nothing else does."""

import os

import pytest

from kvstore.admin.ownership import keeping_owner

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize("name", [".", "missing", "missing/too"])
def test_only_new_files_go_to_the_owner(tmp_path, name):
    (home := tmp_path / "home").mkdir()
    os.chown(home, 1234, 4321)
    others = [home / "earlier", tmp_path / "linked", tmp_path / "hard-linked"]
    for path in others:
        path.touch()
    directory = home / name
    with keeping_owner(directory):
        (directory / "old").mkdir(parents=True)
        (directory / "old" / "state.db").touch()
        (directory / "link").symlink_to(others[1])
        (directory / "hard-link").hardlink_to(others[2])
    for path in (directory / "old" / "state.db", directory / "old", directory, home / name.split("/")[0]):
        assert (path.stat().st_uid, path.stat().st_gid) == (1234, 4321)
    assert [path.stat().st_uid for path in others] == [0, 0, 0]
