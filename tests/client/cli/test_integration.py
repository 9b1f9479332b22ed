"""The watch, lease, lock and elect commands of `kv-client`, against a real node."""

import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import kvcli
import kvclient
import psutil
import pytest
from kvcli.common import ExitCode
from kvclient import Client
from kvclient.blocking.recipes import Election
from kvclient.errors import Code, LeaseLost, PermissionDenied, Unavailable, UnknownOutcome

from tests.client.cli.runner import COMMAND, CliRunner, error_line
from tests.waiting import WAIT_S, block_until

# Run against kvstore only, not against etcd.
pytestmark = pytest.mark.parametrize("endpoint", ["kvstore"], indirect=True)


@pytest.fixture
def cli(monkeypatch, endpoint) -> CliRunner:
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


@pytest.fixture
def client(endpoint):
    with Client(endpoint, exactly_once=False, timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def start_cli(endpoint):
    """Return a function that starts kv-client in the background. The processes are killed after the test."""
    processes = []

    def start_cli(*arguments: str) -> subprocess.Popen[str]:
        command = [*COMMAND, "--endpoints", endpoint, *arguments]
        processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return processes[-1]

    yield start_cli
    for process in processes:
        process.kill()
        process.communicate()


# watch


@pytest.mark.slow
def test_watch_prints_changes_until_interrupted(start_cli, client):
    client.put("a/1", "one")
    watch = start_cli("watch", "--prefix", "a/", "--rev", "1", "--prev-kv")
    client.put("a/1", "two")
    client.delete("a/1")
    lines = [watch.stdout.readline() for _ in range(12)]
    assert "".join(lines) == "PUT\na/1\none\n\n" + "PUT\na/1\ntwo\none\n" + "DELETE\na/1\n\ntwo\n"
    watch.send_signal(signal.SIGINT)
    assert (watch.wait(WAIT_S), watch.stderr.read()) == (-signal.SIGINT, "")


@pytest.mark.slow
def test_watch_json(start_cli, client):
    client.put("a", "one")
    client.delete("a")
    watch = start_cli("-o", "json", "watch", "a", "--rev", "1", "--prev-kv")
    put, deleted = (json.loads(watch.stdout.readline()) for _ in range(2))
    assert (put["type"], put["kv"]["value"], "prev_kv" in put) == ("PUT", "one", False)
    assert (deleted["type"], deleted["kv"]) == ("DELETE", {"key": "a", "mod_revision": 3})
    assert deleted["prev_kv"] == put["kv"]


@pytest.mark.slow
def test_watch_runs_command_per_event_and_reports_its_failure(cli, client):
    client.put("a", "one\0")
    client.delete("a")
    client.put("a", "two")
    script = """echo $KV_EVENT $KV_EVENT_KEY $KV_EVENT_REVISION; cat
        case $KV_EVENT_REVISION in 3) exit 7;; 4) kill $PPID;; esac"""
    result = cli.run_process("watch", "a", "--rev", "1", "--", "sh", "-c", script)
    assert result.out == b"PUT a 2\none\0DELETE a 3\nPUT a 4\ntwo"
    assert "7 for revision 3" in error_line(result.err)


def test_missing_executable_is_a_usage_error(cli, client):
    client.put("a", "")
    result = cli("watch", "a", "--rev", "1", "--", "/nowhere/at/all")
    assert (result.code, "cannot run /nowhere/at/all: No such file" in error_line(result.err)) == (ExitCode.USAGE, True)


# lease


def test_lease_lifecycle(cli, client):
    lease = cli.ok("lease", "grant", "60").decode().strip()
    assert cli.ok("put", "--lease", lease, "a", "1") == b"OK\n"
    assert cli.ok("lease", "list").decode().split() == [lease]
    ttl_s, key = cli.ok("lease", "timetolive", lease, "--keys").split()
    assert (0 < int(ttl_s) <= 60, key) == (True, b"a")
    assert cli.ok("lease", "keep-alive", "--once", lease) == b""
    document = json.loads(cli.ok("-o", "json", "lease", "timetolive", lease))
    assert (document["ID"], document["grantedTTL"]) == (int(lease, 16), 60)
    assert cli.ok("lease", "revoke", lease) == b"OK\n"
    assert client.get("a") is None
    for command in ("timetolive", "keep-alive"):
        result = cli("lease", command, lease)
        assert (result.code, error_line(result.err)) == (ExitCode.NEGATIVE_RESULT, f"lease not found: {lease}")
    assert cli("lease", "revoke", lease).code == ExitCode.FAILED


def test_invalid_lease_id(cli):
    for lease_id in ("xyz", "0", "-1", "f" * 17):
        assert "invalid lease id" in error_line(cli("lease", "revoke", "--", lease_id).err)


def test_put_with_ttl(cli, client):
    cli.ok("put", "--ttl", "60", "a", "1")
    assert client.get_lease(client.get("a").lease).granted_ttl_s == 60


@pytest.mark.slow
@pytest.mark.parametrize("key", [b"a" * (128 << 10), b"a" + b"\0" * (32 << 10)], ids=["long", "escaped"])
def test_watch_skips_a_key_that_no_variable_can_hold(start_cli, client, key):
    client.put(key, "skipped")
    client.put("ab", "next\n")
    watch = start_cli("watch", "--prefix", "a", "--rev", "1", "--", "cat")
    assert watch.stdout.readline() == "next\n"
    assert "revision 2" in watch.stderr.readline()


# lock, elect


def test_lock_passes_token_and_exit_code_then_releases(cli, client, tmp_path):
    output = tmp_path / "output"
    result = cli("lock", "door", "--", "sh", "-c", f'echo "$KV_LOCK_KEY $KV_FENCING_TOKEN" > {output}; exit 7')
    assert (result.code, result.out, result.err) == (7, b"", "")
    key, token = output.read_text().split()
    assert (key.startswith("door/"), int(token)) == (True, 2)  # the token is the lock key's create revision
    assert client.get("door/", prefix=True).count == 0


@pytest.mark.slow
@pytest.mark.usefixtures("patient_holder_lookups")
def test_lock_wait_timeout_exits_with_1(cli, client):
    with client.lock("door", holder=None) as lock:
        result = cli("lock", "door", "--wait", "0", "--", "false")
        assert result.code == ExitCode.NEGATIVE_RESULT
        assert error_line(result.err) == f"door: not acquired within 0.0 s; held by {lock.key.decode()}"


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "shown"),
    [((), "({host} pid {pid} requested at "), (("--holder", "a\x1b"), "(a\\x1b requested at "), (("--holder", ""), "")],
)
@pytest.mark.usefixtures("patient_holder_lookups")
def test_lock_names_its_holder_but_not_the_command(cli, start_cli, client, options, shown):
    holder = start_cli("lock", "door", *options, "--", "sh", "-c", "exec sleep 600", "s3cret")
    block_until(lambda: client.get("door/", prefix=True).count)
    (kv,) = client.scan("door/")
    message = error_line(cli("lock", "door", "--wait", "0", "--", "false").err)
    holder.terminate()
    holder.wait(WAIT_S)
    assert f"held by {kv.key.decode()} {shown.format(host=socket.gethostname(), pid=holder.pid)}".strip() in message
    assert (b"s3cret" in kv.value, bool(kv.value)) == (False, bool(shown))


@pytest.mark.slow
@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGTERM])
def test_signal_releases_the_lock(start_cli, client, signal_number):
    holder = start_cli("lock", "door")
    key = holder.stdout.readline().rstrip("\n")
    assert client.get(key) is not None
    holder.send_signal(signal_number)
    assert holder.wait(WAIT_S) == -signal_number
    assert client.get(key) is None


@pytest.mark.slow
def test_lock_loss_terminates_the_command(start_cli, client):
    script = "import signal; print('started', flush=True); signal.pause()"
    holder = start_cli("lock", "door", "--ttl", "10", "--", sys.executable, "-c", script)
    assert holder.stdout.readline() == "started\n"
    (lease,) = client.list_leases()
    client.revoke_lease(lease)
    assert holder.wait(WAIT_S) == ExitCode.FAILED
    assert "was lost: expired or revoked" in holder.stderr.readlines()[-1]


@pytest.mark.slow
def test_elect_and_listen(start_cli, client):
    listener = start_cli("elect", "--listen", "scheduler")
    assert listener.stdout.readline() == "\n"
    leader = start_cli("elect", "scheduler", "ada")
    assert leader.stdout.readline().startswith("scheduler/")
    assert listener.stdout.readline() == "ada\n"
    leader.send_signal(signal.SIGTERM)
    assert listener.stdout.readline() == "\n"


def test_elect_requires_either_value_or_listen(cli):
    for arguments in (["scheduler"], ["--listen", "scheduler", "ada"]):
        assert "elect takes NAME VALUE, or --listen NAME" in error_line(cli("elect", *arguments).err)


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["elect", "group join"])
def test_program_is_not_taken_for_a_forgotten_value(cli, holder):
    for arguments in ("x -- nice true", "x --ttl 5 -- nice true", "x -- true"):
        assert cli(*holder.split(), *arguments.split()).code == ExitCode.USAGE
    for arguments in ("x -- -1 true", "-- -x me true", "-- x me true"):
        cli.ok(*holder.split(), *arguments.split())


@pytest.mark.slow
def test_standby_that_loses_its_lease_still_takes_over(start_cli, client):
    with client.election("x", ttl=600).campaign("first") as first:
        standby = start_cli("elect", "x", "second", "--", "echo", "leading")
        (queued,) = block_until(lambda: [kv for kv in client.scan("x/") if kv.key != first.key])
        client.revoke_lease(queued.lease)
    assert (standby.stdout.read(), standby.wait(WAIT_S)) == ("leading\n", 0)


@pytest.mark.long
@pytest.mark.parametrize("holder", ["lock x", "elect x me"])
@pytest.mark.parametrize("upgrade", ["removed", "psutil removed", "overwritten"])
def test_waiter_names_the_holder_once_and_outlasts_an_upgrade(endpoint, client, tmp_path, holder, upgrade):
    installation = tmp_path / "installation"
    shutil.copytree(Path(kvclient.__file__).parent, installation / "kvclient")
    shutil.copytree(Path(kvcli.__file__).parent, installation / "kvcli")
    if upgrade == "psutil removed":
        shutil.copytree(Path(psutil.__file__).parent, installation / "psutil")
    (installation / "python").symlink_to(os.path.realpath(sys.executable))
    command = [installation / "python", *COMMAND[1:], "--endpoints", endpoint, *holder.split(), "--", "echo", "ran"]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join([str(installation), *sys.path]), "KV_TIMEOUT": str(WAIT_S)}
    first = client.lock("x", ttl=600)
    first.acquire()
    reader, writer = os.openpty()
    with (
        open(reader, "rb", buffering=0) as terminal,
        open(writer, "wb") as stderr,
        subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, stderr=stderr, text=True) as waiter,
    ):
        try:
            assert b"held by " + first.key in terminal.readline()
            if upgrade.endswith("removed"):
                shutil.rmtree(installation)
            for path in installation.rglob("*.py"):
                path.write_text("raise SystemExit(9)")
        finally:
            first.release()
        result = waiter.communicate(timeout=WAIT_S)[0], waiter.returncode
        if upgrade == "psutil removed":  # no supervisor can start, so the command must not run
            assert (result, b"start it again" in terminal.readline()) == (("", 3), True)
        else:
            assert result == ("ran\n", 0)
        assert not select.select([terminal], [], [], 0)[0]
    assert not client.get("x/", prefix=True)


@pytest.mark.long
def test_short_wait_prints_nothing_without_a_terminal(cli, client):
    with client.lock("door", ttl=600):
        result = cli.run_process("lock", "door", "--wait=3", "--", "true")
    assert "not acquired" in error_line(result.err)


@pytest.mark.slow
def test_failing_hints_do_not_fail_the_command(cli, client, monkeypatch):
    async def fail(*_arguments):
        raise Unavailable(code=Code.UNAVAILABLE, message="outage", endpoint="a")

    def release_first(text):
        assert "door/" in text
        releasing.start()

    first = client.lock("door/", ttl=600)
    first.acquire()
    releasing = threading.Thread(target=first.release)
    monkeypatch.setattr("kvclient.recipes.locks._find_holder", fail)
    monkeypatch.setattr("kvclient.recipes.locks._format_holders", fail)
    monkeypatch.setattr("kvcli.commands.holding._UNATTENDED_QUIET_S", 0.1)
    monkeypatch.setattr("kvcli.commands.holding.print_warning", release_first)
    assert cli("lock", "door/", "--", "sh", "-c", "exit 7").code == 7
    releasing.join()


@pytest.mark.slow
def test_standby_retries_only_an_outage_after_it_has_queued_or_within_its_wait(cli, monkeypatch):
    def error(kind):
        return kind(code=Code.UNAVAILABLE, message="outage", endpoint="a")

    def campaign_after_failures(*arguments, **options):
        if failures:
            raise error(failures.pop(0))
        return campaign(*arguments, **options)

    campaign = Election.campaign
    monkeypatch.setattr(Election, "campaign", campaign_after_failures)
    monkeypatch.setattr("kvcli.commands.holding.restart_delay_s", lambda _rng: 0)
    cases = [
        ([], [LeaseLost, Unavailable, UnknownOutcome, LeaseLost], 7),
        ([], [Unavailable], ExitCode.FAILED),
        ([], [LeaseLost, PermissionDenied], ExitCode.FAILED),
        (["--wait", "60"], [Unavailable, LeaseLost, UnknownOutcome], 7),
        (["--wait", "0"], [LeaseLost], ExitCode.FAILED),
    ]
    failures = []
    for options, kinds, code in cases:
        failures.extend(kinds)
        assert cli("elect", "x", "me", *options, "--", "sh", "-c", "exit 7").code == code
