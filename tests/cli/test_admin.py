"""kv-admin on a node's data directory: what it finds, what it makes, and what it refuses."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kvclient import Client, Get, Put, UnknownOutcome

from kvstore.admin import check
from kvstore.cli.admin import cli
from kvstore.testing.cluster import InProcessCluster
from tests.storage.helpers import flip


def admin(*arguments: object) -> Result:
    return CliRunner().invoke(cli, [str(one) for one in arguments])


def sqlite_copy(state: Path) -> bytes:
    """What is committed in a database that somebody may have open."""
    with closing(sqlite3.connect(f"file:{state}?mode=ro", uri=True)) as connection:
        return connection.serialize()


@pytest.fixture(scope="module")
def a_node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a node that was stopped. It has two keys; a third was deleted."""
    directory = tmp_path_factory.mktemp("admin") / "data"
    with InProcessCluster(directory, nodes=1) as cluster, Client(cluster.endpoint(1)) as client:
        client.put("ada", "Lovelace")
        client.put("grace", "Hopper")
        client.put("gone", b"\xff")
        client.delete("gone")
        running = admin("check", directory / "1")
        assert (running.exit_code, "wrong" in running.output) == (0, False), running.output
        cluster.restart(1)  # a gentle stop commits the state, which the cluster's end, a crash, need not have
    return directory / "1"


@pytest.fixture
def directory(a_node: Path, tmp_path: Path) -> Path:
    """A copy of it, to be hurt."""
    shutil.copytree(a_node, tmp_path / "node")
    (tmp_path / "node").chmod(0o700)
    return tmp_path / "node"


def test_a_whole_directory_is_found_whole(directory: Path) -> None:
    checked = admin("check", directory, "-o", "json")
    assert checked.exit_code == 0
    findings = json.loads(checked.output)
    assert all(one["ok"] for one in findings)
    assert "each checksum, the chain and the high-water file agree" in findings[0]["found"]


def test_how_much_of_a_state_is_verified_is_told(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a total that is known from the first step on."""
    monkeypatch.setattr(check, "_ROWS_PER_STEP", 1)
    told: list[tuple[int, int]] = []
    check.check_state(directory, progress=lambda *step: told.append(step))
    assert len(told) > 20
    assert told == [(step, len(told)) for step in range(1, len(told) + 1)]


def test_a_flipped_bit_in_the_log_is_found(directory: Path) -> None:
    log = directory / "acceptor.db"
    flip(log, log.read_bytes().index(b"Lovelace"))
    checked = admin("check", directory)
    assert checked.exit_code == 1
    assert "is corrupt" in " ".join(checked.output.split())


def test_only_a_state_that_is_useless_may_be_thrown_away(directory: Path) -> None:
    """What cannot be read at all may be sound: advice to delete it would be bad advice."""
    state = directory / "state.db"
    state.write_bytes(b"this is no database" * 100)
    assert "kv-admin rebuild" in json.loads(admin("check", directory, "-o", "json").output)[1]["found"]
    state.unlink()
    state.mkdir()
    said = json.loads(admin("check", directory, "-o", "json").output)[1]
    assert not said["ok"]
    assert "rebuild" not in said["found"]


def test_the_log_tells_what_was_decided(directory: Path) -> None:
    dumped = admin("dump-log", directory, "-o", "json")
    assert dumped.exit_code == 0, dumped.output
    records = [json.loads(line) for line in dumped.output.splitlines()]
    assert records[0]["kind"] == "promise"
    commands = [one for record in records for one in record.get("commands", ())]
    puts = [one["put_batch"] for one in commands if "put_batch" in one]
    assert {"keys": ["ada"], "values": ["Lovelace"]} in puts
    assert {"keys": ["gone"], "values": ["0xff"]} in puts
    some = admin("dump-log", directory, "--from", 1, "--to", 3)
    assert ["slot 1:" in line or "slot 2:" in line for line in some.output.splitlines()] == [True, True]


def test_the_state_answers_in_sql(directory: Path) -> None:
    asked = admin("sql", directory, "select key, value from current_keys", "-o", "json")
    assert json.loads(asked.output) == [{"key": "ada", "value": "Lovelace"}, {"key": "grace", "value": "Hopper"}]
    refused = admin("sql", directory, "delete from head")
    assert refused.exit_code == 1
    assert "readonly" in refused.output


def test_recovery_without_the_others_must_be_wanted(directory: Path, tmp_path: Path) -> None:
    assert admin("recover", directory, tmp_path / "last.db").exit_code == 2
    assert not (tmp_path / "last.db").exists()
    assert admin("recover", directory, tmp_path / "last.db", "--accept-data-loss").exit_code == 0
    restored = admin("restore", tmp_path / "last.db", "--data-dir", tmp_path / "new")
    assert (restored.exit_code, "2 keys at revision 5" in restored.output) == (0, True), restored.output


def test_recovery_leaves_alone_what_the_node_copies_meanwhile(directory: Path, tmp_path: Path) -> None:
    copy = directory / "state.db.copy"
    copy.write_bytes(b"half of a snapshot")
    assert admin("recover", directory, tmp_path / "last.db", "--accept-data-loss").exit_code == 0
    assert copy.read_bytes() == b"half of a snapshot"


def test_a_single_node_must_not_forget_its_log(directory: Path) -> None:
    """It would have lost everything."""
    before = {file.name: file.read_bytes() for file in directory.iterdir()}
    refused = admin("rebuild", "--log", directory)
    assert (refused.exit_code, "is that of a single node" in " ".join(refused.output.split())) == (1, True)
    after = {file.name: file.read_bytes() for file in directory.iterdir()}
    assert {name: after.get(name) for name in before} == before


def test_log_with_an_oversized_txn_from_before_the_limits_is_replayed(tmp_path: Path, monkeypatch) -> None:
    """Its 1 GB response used to stop every node, and recovery too. Its put may have been acknowledged."""
    data = tmp_path / "data"
    monkeypatch.setattr("kvstore.replica.writes.LIMITS_VERSION", 0)
    with InProcessCluster(data, nodes=1) as cluster, Client(cluster.endpoint(1), timeout=60) as client:
        for number in range(8):
            client.put(f"big/{number}", bytes(1_000_000))
        cluster.restart(1)
        older = sqlite_copy(data / "1" / "state.db")
        with pytest.raises(UnknownOutcome, match="was applied"):
            client.txn().then(Put("marker", "1"), *[Get("big/", prefix=True)] * 127).commit()
        cluster.kill(1)
        monkeypatch.undo()
        for file in (data / "1").glob("state.db*"):
            file.unlink()
        (data / "1" / "state.db").write_bytes(older)
        assert admin("recover", data / "1", tmp_path / "last.db", "--accept-data-loss").exit_code == 0
        assert "9 keys" in admin("restore", tmp_path / "last.db", "--data-dir", tmp_path / "new").output
        cluster.restart(1)
        assert client.get("marker") is not None


def test_recovery_has_what_only_the_log_knows(tmp_path: Path) -> None:
    """The state is older than the log: a crash took it back."""
    data = tmp_path / "data"
    with InProcessCluster(data, nodes=1) as cluster, Client(cluster.endpoint(1)) as client:
        client.put("in the state", "1")
        cluster.restart(1)
        older = sqlite_copy(data / "1" / "state.db")
        for number in range(10):
            client.put("in the log", str(number))
    for file in (data / "1").glob("state.db*"):
        file.unlink()
    (data / "1" / "state.db").write_bytes(older)
    recovered = admin("recover", data / "1", tmp_path / "last.db", "--accept-data-loss")
    assert recovered.exit_code == 0, recovered.output
    assert " with 0 slots more" not in recovered.output
    admin("restore", tmp_path / "last.db", "--data-dir", tmp_path / "new")
    asked = admin("sql", tmp_path / "new", "select key, value from current_keys order by key", "-o", "json")
    assert json.loads(asked.output) == [{"key": "in the log", "value": "9"}, {"key": "in the state", "value": "1"}]


@pytest.mark.parametrize("command", ["backup", "recover"])
def test_a_file_that_cannot_be_written_is_named_in_one_line(directory: Path, tmp_path: Path, command: str) -> None:
    file = tmp_path / "nowhere" / "backup.db"
    if command == "recover":
        done = admin("recover", directory, file, "--accept-data-loss")
    else:
        with InProcessCluster(tmp_path / "cluster", nodes=1) as cluster:
            done = admin("backup", cluster.endpoint(1), file)
    assert done.exit_code == 1
    assert done.output.startswith(f"Error: {tmp_path / 'nowhere'}")
    assert done.output.endswith(": No such file or directory\n")


def test_a_backup_that_was_damaged_is_not_restored(directory: Path, tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    admin("recover", directory, backup, "--accept-data-loss")
    flip(backup, backup.read_bytes().index(b"Hopper"))
    refused = admin("restore", backup, "--data-dir", tmp_path / "new")
    assert refused.exit_code == 1
    assert "is damaged: its SHA-256 is" in refused.output
    assert not list((tmp_path / "new").iterdir())


def test_a_directory_with_something_in_it_is_not_overwritten(directory: Path, tmp_path: Path) -> None:
    admin("recover", directory, tmp_path / "backup.db", "--accept-data-loss")
    refused = admin("restore", tmp_path / "backup.db", "--data-dir", directory)
    assert (refused.exit_code, "is not empty" in refused.output) == (1, True)


@pytest.mark.parametrize(
    ("flags", "revision", "compacted"),
    [
        ("--bump-revision 0", 5, 0),
        ("--bump-revision 0 --mark-compacted", 5, 5),
        ("--bump-revision 100", 105, 105),
        ("--bump-revision 100 --mark-compacted", 105, 105),
    ],
)
def test_restore_with_an_explicit_bump(directory: Path, flags: str, revision: int, compacted: int) -> None:
    backup, new = directory.with_name("backup.db"), directory.with_name("new")
    admin("recover", directory, backup, "--accept-data-loss")
    assert "too large" in admin("restore", backup, "--data-dir", new, "--bump-revision", 2**63).output
    admin("restore", backup, "--data-dir", new, *flags.split())
    result = admin("sql", new, "select revision, compacted_revision from progress", "-o", "json")
    assert json.loads(result.output) == [{"revision": revision, "compacted_revision": compacted}]
