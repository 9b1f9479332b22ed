"""``kv-client``'s commands for watches, leases, locks, copies and operators, over a real node."""

import json
import signal
import subprocess
import sys

import pytest
from kvclient import Client

from tests.client.cli import COMMAND, CliRunner, error_line
from tests.waiting import WAIT_S

pytestmark = pytest.mark.parametrize("store", ["kvstore"], indirect=True)


@pytest.fixture
def kv(monkeypatch, store) -> CliRunner:
    return CliRunner(monkeypatch, KV_ENDPOINTS=store)


@pytest.fixture
def client(store):
    with Client(store, pipelined=False) as client:
        yield client


@pytest.fixture
def start(store):
    """Starts kv-client as a process that goes on until it is told to end."""
    started = []

    def start(*arguments: str) -> subprocess.Popen[str]:
        command = [*COMMAND, "--endpoints", store, *arguments]
        started.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()


# --- watch -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_watch_prints_changes_until_interrupted(start, client):
    client.put("a/1", "one")
    watch = start("watch", "--prefix", "a/", "--rev", "1", "--prev-kv")
    client.put("a/1", "two")
    client.delete("a/1")
    lines = [watch.stdout.readline() for _ in range(12)]
    assert "".join(lines) == "PUT\na/1\none\n\n" + "PUT\na/1\ntwo\none\n" + "DELETE\na/1\n\ntwo\n"
    watch.send_signal(signal.SIGINT)
    assert (watch.wait(WAIT_S), watch.stderr.read()) == (130, "")


def test_watch_in_json_is_a_line_for_each_change(start, client):
    client.put("a", "one")
    client.delete("a")
    watch = start("-o", "json", "watch", "a", "--rev", "1", "--prev-kv")
    put, deleted = (json.loads(watch.stdout.readline()) for _ in range(2))
    assert (put["type"], put["kv"]["value"], "prev_kv" in put) == ("PUT", "b25l", False)
    assert (deleted["type"], deleted["kv"]) == ("DELETE", {"key": "YQ==", "mod_revision": 3})
    assert deleted["prev_kv"] == put["kv"]


def test_watch_runs_a_command_for_each_change_until_one_fails(kv, client, tmp_path):
    client.put("a", "one\0")
    client.put("a", "two")
    client.delete("a")
    client.put("a", "never seen")
    log = tmp_path / "log"
    script = f'echo "$KV_EVENT $KV_EVENT_KEY $KV_EVENT_REVISION" >> {log}; cat >> {log}; [ $KV_EVENT = PUT ] || exit 7'
    done = kv("watch", "a", "--rev", "1", "--", "sh", "-c", script)
    assert (done.code, done.err) == (7, "")
    assert log.read_bytes() == b"PUT a 2\none\0PUT a 3\ntwoDELETE a 4\n"


def test_a_command_that_cannot_be_run_is_wrong_usage(kv, client):
    client.put("a", "")
    done = kv("watch", "a", "--rev", "1", "--", "/nowhere/at/all")
    assert (done.code, error_line(done.err)[:50]) == (2, "/nowhere/at/all cannot be run: No such file or dir")


# --- lease -----------------------------------------------------------------------------------------------------------


def test_a_lease_from_its_grant_to_its_end(kv, client):
    lease = kv.ok("lease", "grant", "60").decode().strip()
    assert kv.ok("put", "--lease", lease, "a", "1") == b"OK\n"
    assert kv.ok("lease", "list").decode().split() == [lease]
    left, key = kv.ok("lease", "timetolive", lease, "--keys").split()
    assert (0 < int(left) <= 60, key) == (True, b"a")
    assert kv.ok("lease", "keep-alive", "--once", lease) == b""
    document = json.loads(kv.ok("-o", "json", "lease", "timetolive", lease))
    assert (document["ID"], document["grantedTTL"]) == (int(lease, 16), 60)
    assert kv.ok("lease", "revoke", lease) == b"OK\n"
    assert client.get("a") is None
    for command in ("timetolive", "keep-alive"):
        done = kv("lease", command, lease)
        assert (done.code, error_line(done.err)) == (1, f"there is no lease {lease}")
    assert kv("lease", "revoke", lease).code == 3


def test_what_is_no_lease_is_wrong_usage(kv):
    for wrong in ("xyz", "0", "-1", "f" * 17):
        assert "is no lease's id" in error_line(kv("lease", "revoke", "--", wrong).err)


def test_put_with_a_time_to_live(kv, client):
    kv.ok("put", "--ttl", "60", "a", "1")
    assert client.leases.time_to_live(client.get("a").lease).granted_ttl_s == 60


# --- lock, elect -----------------------------------------------------------------------------------------------------


def test_a_command_runs_while_the_lock_is_held(kv, client, tmp_path):
    """It is told the fencing token, its exit code is passed on, and the lock is free afterwards."""
    told = tmp_path / "told"
    done = kv("lock", "job", "--", "sh", "-c", f'echo "$KV_LOCK_KEY $KV_FENCING_TOKEN" > {told}; exit 7')
    assert (done.code, done.out, done.err) == (7, b"", "")
    key, token = told.read_text().split()
    assert (key.startswith("job/"), int(token)) == (True, 2)
    assert client.get_prefix("job/").count == 0


def test_a_lock_that_is_not_free_in_time_is_a_no(kv, client):
    with client.lock("job") as lock:
        done = kv("lock", "job", "--wait", "0", "--", "false")
        assert (done.code, error_line(done.err)) == (
            1,
            f"job: after 0.0 s it is held, or waited for, by {lock.key.decode()}",
        )


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_whoever_is_told_to_end_gives_the_lock_back(start, client, number):
    holder = start("lock", "job")
    key = holder.stdout.readline().rstrip("\n")
    assert client.get(key) is not None
    holder.send_signal(number)
    assert holder.wait(WAIT_S) == 130
    assert client.get(key) is None


@pytest.mark.slow
def test_a_command_whose_lock_is_lost_is_told_to_end(start, client):
    """Here an operator takes the lease away."""
    script = "import signal; print('begun', flush=True); signal.pause()"
    holder = start("lock", "job", "--ttl", "2", "--", sys.executable, "-c", script)
    assert holder.stdout.readline() == "begun\n"
    (lease,) = client.leases.all()
    client.leases.revoke(lease)
    assert holder.wait(WAIT_S) == 3
    assert "is lost: the servers know it no more" in error_line(holder.stderr.read())


@pytest.mark.slow
def test_a_leader_is_elected_and_seen(start, client):
    listener = start("elect", "--listen", "scheduler")
    assert listener.stdout.readline() == "\n"
    leader = start("elect", "scheduler", "ada")
    assert leader.stdout.readline().startswith("scheduler/")
    assert listener.stdout.readline() == "ada\n"
    leader.send_signal(signal.SIGTERM)
    assert listener.stdout.readline() == "\n"


def test_elect_takes_a_value_or_listens(kv):
    for arguments in (["scheduler"], ["--listen", "scheduler", "ada"]):
        assert "elect takes NAME VALUE, or --listen NAME" in error_line(kv("elect", *arguments).err)


# --- export, import --------------------------------------------------------------------------------------------------


def test_what_was_exported_is_imported(kv, client, tmp_path):
    client.put("user/1", "Ada ☃\n")
    client.put(b"user/\xff", b"\0\xfe")
    client.put("elsewhere", "")
    file = tmp_path / "users.jsonl"
    kv.ok("export", "user/", str(file))
    lines = file.read_text()
    assert lines.splitlines() == [
        '{"key": "user/1", "value": "Ada ☃\\n"}',
        '{"key_base64": "dXNlci//", "value_base64": "AP4="}',
    ]
    assert kv.ok("export", "user/").decode() == lines
    assert len(kv.ok("export").splitlines()) == 3
    before = client.get_prefix("user/")
    client.delete_prefix("user/")
    assert kv.ok("export", "user/", "-", "--rev", str(before.revision)).decode() == lines
    assert kv.ok("import", str(file)) == b"2\n"
    assert [(kv.key, kv.value) for kv in client.get_prefix("user/")] == [(kv.key, kv.value) for kv in before]


def test_a_file_that_is_taken_for_a_prefix_is_noticed(kv, client):
    client.put("a", "1")
    done = kv("export", "everything.jsonl")
    assert (done.code, done.out, error_line(done.err)) == (0, b"", "no key begins with everything.jsonl")


def test_many_keys_go_in_few_transactions_and_the_last_of_two_lines_counts(kv, client):
    lines = b"".join(b'{"key": "k%d", "value": "%d"}\n' % (number % 300, number) for number in range(301))
    assert kv.ok("import", stdin=lines) == b"301\n"
    assert client.get("k0").value == b"300"
    assert client.get("k0").mod_revision < 10


def test_a_line_that_cannot_be_read_is_named(kv):
    for line, why in (
        (b"{", "Expecting property name"),
        (b"[]", "it is no object such as"),
        (b'{"key": 1}', 'it has no text under "key" or "key_base64"'),
        (b'{"key": "a", "value_base64": "!"}', "Only base64 data"),
    ):
        done = kv("import", stdin=b'\n{"key": "a", "value": "b"}\n' + line)
        assert done.code == 2
        assert "line 3: " + why in error_line(done.err)


def test_a_file_that_is_not_there_is_wrong_usage(kv):
    done = kv("import", "/nowhere/at/all")
    assert (done.code, "No such file" in error_line(done.err)) == (2, True)


# --- snapshot --------------------------------------------------------------------------------------------------------


def test_a_snapshot_is_saved_and_looked_into(kv, client, tmp_path):
    client.put("a", "1")
    client.put("b", "2")
    client.delete("a")
    file = tmp_path / "backup.db"
    size = int(kv.ok("snapshot", "save", str(file)))
    assert json.loads(kv.ok("-o", "json", "snapshot", "status", str(file))) == {"size": size, "revision": 4, "keys": 1}
    data = bytearray(file.read_bytes())
    data[size // 2] ^= 1
    file.write_bytes(data)
    done = kv("snapshot", "status", str(file))
    assert (done.code, "is damaged or not whole" in error_line(done.err)) == (1, True)


def test_a_snapshot_that_cannot_be_written_is_wrong_usage(kv):
    assert "cannot be written: No such file" in error_line(kv("snapshot", "save", "/nowhere/at/all").err)


@pytest.mark.slow
def test_a_snapshot_becomes_the_data_of_a_new_node(kv, client, tmp_path):
    client.put("a", "1")
    file, directory = tmp_path / "backup.db", tmp_path / "new"
    kv.ok("snapshot", "save", str(file))
    done = kv.process("snapshot", "restore", str(file), "--data-dir", str(directory))
    assert (done.code, b"has 1 keys at revision 2" in done.out, done.err) == (0, True, ""), done
    assert (directory / "state.db").exists()
    again = kv.process("snapshot", "restore", str(file), "--data-dir", str(directory))
    assert (again.code, again.err) == (3, f"Error: {directory} is not empty; a restored node needs a new directory\n")
