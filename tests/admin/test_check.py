"""A directory without an acceptor log passes the check only between a restore and the node's first start."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.admin.check import check_log
from kvstore.api.auth.root_reset import schedule_root_password_reset
from kvstore.cli import admin
from tests.releases import make_fixture

pytestmark = pytest.mark.slow


@pytest.fixture
def files(tmp_path: Path) -> Path:
    return make_fixture.unpack(Path(make_fixture.__file__).with_name("1.0.tar.xz"), tmp_path)


@pytest.mark.parametrize("name", ["restored", "imported"])
def test_restored_directory_needs_no_log_before_its_first_start(files: Path, name: str) -> None:
    assert check_log(files / name).ok
    (files / "data/high-water").rename(files / name / "high-water")
    assert not check_log(files / name).ok


@pytest.mark.parametrize("name", ["data", "killed"])
def test_lost_log_fails(files: Path, name: str) -> None:
    directory = files / name
    for path in (*directory.glob("acceptor.db*"), directory / "high-water"):
        path.unlink()
    assert not check_log(directory).ok


def test_directory_without_a_readable_state_fails(tmp_path: Path) -> None:
    assert not check_log(tmp_path).ok
    (tmp_path / "state.db").write_text("not a database")
    assert not check_log(tmp_path).ok


def test_pending_reset_of_the_root_password_is_shown(files: Path) -> None:
    def rows() -> dict[str, bool]:
        result = CliRunner().invoke(admin.cli, ["check", str(files / "data"), "-o", "json"])
        return {row["name"]: row["ok"] for row in json.loads(result.stdout)}

    before = rows()
    schedule_root_password_reset(files / "data", "new")
    assert rows() == before | {"root password": True}
    reset = files / "data/reset-root-password"
    reset.write_text(reset.read_text().partition(" ")[2])
    assert rows() == before | {"root password": False}
