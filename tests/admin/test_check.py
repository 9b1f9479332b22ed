"""`kv-admin check` passes a directory only if a node can start on it as it is."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.admin.check import check_log, check_state
from kvstore.api.auth.root_reset import schedule_root_password_reset
from kvstore.cli import admin
from kvstore.state.database.connection import open_state
from kvstore.state.store import Store
from tests.acceptor_log.helpers import flip_bit, open_sqlite_acceptor_log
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


@pytest.mark.parametrize("offset", range(16, 24))
def test_header_that_makes_a_node_rebuild_its_state_fails(files: Path, offset: int) -> None:
    """The offsets are those of the page size, the write and read versions, and the layout of a page."""
    state = files / "data/state.db"
    intact = state.read_bytes()
    passes = []
    for bit in range(8):
        state.write_bytes(intact)
        flip_bit(state, offset, bit)
        passes.append(all(result.ok for result in check_state(state.parent, progress=lambda *_: None)))
        if passes[-1]:
            with closing(open_state(state)) as connection:
                assert Store(connection).revision > 1
    assert not all(passes)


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


@pytest.mark.parametrize("offset", range(16, 24))
def test_log_header_that_stops_a_node_fails(files: Path, offset: int) -> None:
    passes = []
    for bit in range(8):
        directory = shutil.copytree(files / "data", files / f"bit {bit}")
        flip_bit(directory / "acceptor.db", offset, bit)
        passes.append(check_log(directory).ok)
        if passes[-1]:
            with closing(open_sqlite_acceptor_log(directory, node_id=1)) as log:
                assert log.sequence > 0
    assert not all(passes)
