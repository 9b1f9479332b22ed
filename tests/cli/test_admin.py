"""The `kv-admin` commands, run on real data directories.

A directory holds the Paxos log (`acceptor.db`) and the key-value data (`state.db`). `force-new-cluster --to-backup`
makes a backup from both without a running cluster. `rebuild` renames `state.db` for the node to recreate. `--log` also
empties the log.
"""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kvcli.parsing.credentials import CredentialOptions
from kvclient import Client

from kvstore.acceptor_log.directory import RESTORE_MARKER
from kvstore.admin import check
from kvstore.admin.restore import restore
from kvstore.cli.admin import cli
from tests.acceptor_log.helpers import flip_bit
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


def admin(*arguments: object) -> Result:
    return CliRunner().invoke(cli, [str(argument) for argument in arguments])


def sqlite_copy(state: Path) -> bytes:
    """Return the committed contents of a database that may be in use."""
    with closing(sqlite3.connect(f"file:{state}?mode=ro", uri=True)) as connection:
        return connection.serialize()


def replace_state(directory: Path, content: bytes) -> None:
    for file in directory.glob("state.db*"):
        file.unlink()
    (directory / "state.db").write_bytes(content)


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create the data directory of a stopped node with two live keys and a deleted one."""
    directory = tmp_path_factory.mktemp("admin") / "data"
    with InProcessCluster(directory, nodes=1) as cluster, Client(cluster.endpoint(1), timeout=WAIT_S) as client:
        client.put("ada", "Lovelace")
        client.put("grace", "Hopper")
        client.put("gone", b"\xff")
        client.delete("gone")
        result = admin("check", directory / "1")
        assert (result.exit_code, "failed" in result.output) == (0, False), result.output
        cluster.restart(1)  # a graceful stop commits state.db, whereas leaving the `with` block kills the node
    return directory / "1"


@pytest.fixture
def directory(template: Path, tmp_path: Path) -> Path:
    shutil.copytree(template, tmp_path / "node")
    (tmp_path / "node").chmod(0o700)
    return tmp_path / "node"


@pytest.mark.slow
def test_check_passes_on_intact_directory(directory: Path) -> None:
    result = admin("check", directory, "-o", "json")
    assert result.exit_code == 0
    checks = json.loads(result.output)
    assert all(item["ok"] for item in checks)


@pytest.mark.slow
def test_check_reports_progress_with_fixed_total(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "_ROWS_PER_STEP", 1)  # report progress after every database row
    reports: list[tuple[int, int]] = []
    check.check_state(directory, progress=lambda *step: reports.append(step))
    assert len(reports) > 20
    assert reports == [(step, len(reports)) for step in range(1, len(reports) + 1)]


def test_check_detects_log_bit_flip(directory: Path) -> None:
    log = directory / "acceptor.db"
    flip_bit(log, log.read_bytes().index(b"Lovelace"))
    result = admin("check", directory)
    assert result.exit_code == 1
    assert "is corrupt" in " ".join(result.output.split())


def test_check_suggests_rebuild_only_for_corruption(directory: Path) -> None:
    state = directory / "state.db"
    state.write_bytes(b"this is no database" * 100)
    # The first result is about the log, and the second about state.db.
    assert "kv-admin rebuild" in json.loads(admin("check", directory, "-o", "json").output)[1]["detail"]
    state.unlink()
    state.mkdir()
    state_check = json.loads(admin("check", directory, "-o", "json").output)[1]
    assert not state_check["ok"]
    assert "rebuild" not in state_check["detail"]


def test_dump_log_decodes_commands(directory: Path) -> None:
    result = admin("dump-log", directory, "-o", "json")
    assert result.exit_code == 0, result.output
    records = [json.loads(line) for line in result.output.splitlines()]
    assert records[0]["kind"] == "promise"
    commands = [command for record in records for command in record.get("commands", ())]
    puts = [command["put_batch"] for command in commands if "put_batch" in command]
    assert {"keys": ["ada"], "values": ["Lovelace"]} in puts
    assert {"keys": ["gone"], "values": ["0xff"]} in puts
    result = admin("dump-log", directory, "--from", 1, "--to", 3)
    assert ["slot 1:" in line or "slot 2:" in line for line in result.output.splitlines()] == [True, True]


def test_sql_is_read_only(directory: Path) -> None:
    result = admin("sql", directory, "select key, value from current_keys", "-o", "json")
    assert json.loads(result.output) == [{"key": "ada", "value": "Lovelace"}, {"key": "grace", "value": "Hopper"}]
    result = admin("sql", directory, "delete from revisions")
    assert result.exit_code == 3
    assert "readonly" in result.output


def test_sql_prints_emoji_codes_and_markup_verbatim(directory: Path) -> None:
    result = admin("sql", directory, """select 'user:100:name' as "[/key]" """)
    assert result.output.split() == ["[/key]", "user:100:name"]


def test_output_formats_are_those_of_kv_client(directory: Path) -> None:
    query = ("sql", directory, "select key, value from current_keys")
    assert admin(*query, "-o", "plain").output == "ada\tLovelace\ngrace\tHopper\n"
    assert admin(*query, "-o", "table").output == admin(*query).output
    rows = admin("check", directory, "-o", "plain").output.strip()  # rich 13 adds an empty line to the standard error
    assert {row.split("\t")[1] for row in rows.splitlines()} == {"ok"}
    assert admin(*query, "-o", "text").exit_code == 2


@pytest.mark.parametrize("command", ["doctor", "backup backup.db", "archive archive --once", "import-etcd etcd.db"])
def test_endpoints_default_to_the_environment(monkeypatch: pytest.MonkeyPatch, command: str, tmp_path: Path) -> None:
    seen = []

    def refuse(_credentials, _client_class, endpoints, **_options):
        seen.append(endpoints)
        raise ConnectionRefusedError

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(CredentialOptions, "connect", refuse)
    monkeypatch.delenv("KV_ENDPOINTS", raising=False)
    name, *arguments = command.split()
    assert admin(name, *arguments).exit_code == 2
    monkeypatch.setenv("KV_ENDPOINTS", "a:1,b:1")
    assert [admin(name, *arguments).exit_code, admin(name, "c:1,d:1", *arguments).exit_code] == [3, 3]
    assert seen == ["a:1,b:1", "c:1,d:1"]


def test_salvage_to_a_backup_leaves_the_directory_as_it_is(directory: Path, tmp_path: Path) -> None:
    before = {name: (directory / name).read_bytes() for name in ("state.db", "acceptor.db")}
    assert admin("force-new-cluster", directory, "--to-backup", tmp_path / "last.db").exit_code == 0
    assert {name: (directory / name).read_bytes() for name in before} == before
    result = admin("restore", tmp_path / "last.db", "--data-dir", tmp_path / "new")
    assert (result.exit_code, "2 keys at revision 5" in result.output) == (0, True), result.output


def test_salvage_does_not_touch_snapshot_in_progress(directory: Path, tmp_path: Path) -> None:
    copy = directory / "state.db.copy"
    copy.write_bytes(b"half of a snapshot")
    assert admin("force-new-cluster", directory, "--to-backup", tmp_path / "last.db").exit_code == 0
    assert copy.read_bytes() == b"half of a snapshot"


def test_rebuild_rejects_log_reset_on_single_node(directory: Path) -> None:
    # A -shm file is SQLite's index of the WAL. It holds no data, and even a reader rebuilds it after a kill.
    before = {file.name: file.read_bytes() for file in directory.iterdir() if not file.name.endswith("-shm")}
    result = admin("rebuild", "--log", directory)
    assert (result.exit_code, "no quorum" in " ".join(result.output.split())) == (3, True)
    after = {file.name: file.read_bytes() for file in directory.iterdir()}
    assert {name: after.get(name) for name in before} == before


@pytest.mark.slow
def test_salvage_replays_unapplied_log(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with InProcessCluster(data, nodes=1) as cluster, Client(cluster.endpoint(1), timeout=WAIT_S) as client:
        client.put("in the state", "1")
        cluster.restart(1)
        old_state = sqlite_copy(data / "1" / "state.db")
        for number in range(10):
            client.put("in the log", str(number))
    replace_state(data / "1", old_state)
    result = admin("force-new-cluster", data / "1", "--to-backup", tmp_path / "last.db")
    assert result.exit_code == 0, result.output
    assert " 0 slots" not in result.output  # the number of slots replayed from the log
    assert "a pending upgrade is finalized, unless" in result.output
    admin("restore", tmp_path / "last.db", "--data-dir", tmp_path / "new")
    result = admin("sql", tmp_path / "new", "select key, value from current_keys order by key", "-o", "json")
    assert json.loads(result.output) == [{"key": "in the log", "value": "9"}, {"key": "in the state", "value": "1"}]


@pytest.mark.parametrize("command", ["backup", "force-new-cluster"])
def test_unwritable_backup_path_gives_one_line_error(directory: Path, tmp_path: Path, command: str) -> None:
    file = tmp_path / "nowhere" / "backup.db"
    if command == "force-new-cluster":
        result = admin("force-new-cluster", directory, "--to-backup", file)
    else:
        with InProcessCluster(tmp_path / "cluster", nodes=1) as cluster:
            result = admin("backup", cluster.endpoint(1), file)
    assert result.exit_code == 3
    assert result.output.lstrip().startswith(f"Error: {tmp_path / 'nowhere'}")  # rich 13 prints an empty line
    assert result.output.endswith(": No such file or directory\n")


def test_salvage_reports_a_database_of_another_format(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "state.db")) as connection:
        connection.execute("CREATE TABLE other (column)")
    result = admin("force-new-cluster", tmp_path, "--to-backup", tmp_path / "backup.db")
    assert (result.exit_code, "not a state database" in result.output) == (3, True), result


def test_restore_rejects_corrupt_backup(directory: Path, tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    admin("force-new-cluster", directory, "--to-backup", backup)
    flip_bit(backup, backup.read_bytes().index(b"Hopper"))
    result = admin("restore", backup, "--data-dir", tmp_path / "new")
    assert result.exit_code == 3
    assert "is not a valid backup: checksum mismatch" in result.output
    assert [path.name for path in (tmp_path / "new").iterdir()] == [RESTORE_MARKER]


def test_restore_can_be_repeated_after_it_was_killed(directory: Path, tmp_path: Path) -> None:
    """A copy of the directory that is taken in the middle of a restore is what SIGKILL would leave."""
    backup, running, killed = tmp_path / "backup.db", tmp_path / "running", tmp_path / "killed"
    admin("force-new-cluster", directory, "--to-backup", backup)
    restore(backup, running, progress=lambda _bytes: shutil.copytree(running, killed, dirs_exist_ok=True))
    assert "has 2 keys" in admin("restore", backup, "--data-dir", killed, "--skip-existing").output
    assert {path.name for path in killed.iterdir()} == {"state.db", RESTORE_MARKER}


def test_restore_rejects_non_empty_directory(directory: Path, tmp_path: Path) -> None:
    admin("force-new-cluster", directory, "--to-backup", tmp_path / "backup.db")
    result = admin("restore", tmp_path / "backup.db", "--data-dir", directory)
    assert (result.exit_code, "is not empty" in result.output) == (3, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "revision", "compacted"),
    [
        ("--bump-revision 0", 5, 0),
        ("--bump-revision 100", 105, 105),
    ],
)
def test_restore_with_an_explicit_bump(directory: Path, flags: str, revision: int, compacted: int) -> None:
    backup, new = directory.with_name("backup.db"), directory.with_name("new")
    admin("force-new-cluster", directory, "--to-backup", backup)
    assert "too large" in admin("restore", backup, "--data-dir", new, "--bump-revision", 2**63).output
    admin("restore", backup, "--data-dir", new, *flags.split())
    result = admin("sql", new, "select revision, compacted_revision from progress", "-o", "json")
    assert json.loads(result.output) == [{"revision": revision, "compacted_revision": compacted}]
