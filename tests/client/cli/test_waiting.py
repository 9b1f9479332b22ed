"""`kv-client wait`."""

import json
import signal
import subprocess

import pytest
from kvcli.common import ExitCode
from kvclient import Client, Delete, Put

from tests.client.cli.runner import COMMAND, CliRunner, error_line
from tests.waiting import WAIT_S


@pytest.fixture
def client(server):
    with Client(server.endpoint, timeout=WAIT_S) as client:
        yield client


def around_first_watch(monkeypatch, *, before=lambda: None, after=lambda: None) -> list[bytes]:
    """Act once the command has found its condition false. Return a list that collects the watched keys."""
    watch, keys = Client.watch, []

    def watch_and_act(client, key, **options):
        keys.append(key)
        if len(keys) > 1:
            return watch(client, key, **options)
        before()
        events = watch(client, key, **options)
        after()
        return events

    monkeypatch.setattr(Client, "watch", watch_and_act)
    return keys


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["k"], 0),
        (["k", "--equals", "secret\udcff"], 0),
        (["empty", "--equals", ""], 0),
        (["missing", "--absent"], 0),
        (["missing"], 1),
        (["missing", "--equals", ""], 1),
        (["k", "--equals", "other"], 1),
        (["empty", "--absent"], 1),
        (["k", "--absent", "--equals", ""], 2),
        (["", "--absent"], 2),
        (["app/", "--absent"], 1),
        (["app", "--absent"], 1),
        (["ap", "--absent"], 0),
        (["k/", "--absent"], 0),
        (["ap*", "--absent"], 1),
        (["cfg:", "--absent"], 1),
        (["app/"], 2),
        (["app/*"], 2),
        (["k\r", "--absent"], 2),
    ],
)
@pytest.mark.usefixtures("patient_short_waits")
def test_present_state(cli, client, arguments, code):
    client.put_many({"k": b"secret\xff", "empty": b"", "app/k": b"v", "cfg:k": b"v"})
    result = cli("wait", *arguments, "--timeout", "0")
    assert result.code == code
    assert "secret" not in result.err + result.out.decode()


@pytest.mark.slow
def test_time_limit_may_come_before_the_command(cli):
    # In this position the option also limits each request, so a stall can look like an outage.
    codes = (cli("--timeout", timeout, "wait", "k").code for timeout in ("0.3", "3", "30"))
    assert next(code for code in codes if code != ExitCode.FAILED) == ExitCode.NEGATIVE_RESULT


@pytest.mark.parametrize(("condition", "offset"), [("--equals=ready", 2), ("--absent", 3)])
def test_brief_state_between_the_read_and_the_watch_counts(cli, client, monkeypatch, condition, offset):
    revision = client.put("k", "starting").revision

    def change():
        client.put("k", "still starting")
        client.put("k", "ready")
        client.delete("k")
        client.put("k", "starting")

    around_first_watch(monkeypatch, before=change)
    assert json.loads(cli.ok("wait", "k", condition, "-o", "json")) == {"header": {"revision": revision + offset}}


@pytest.mark.parametrize("name", ["deploy", "deploy/"])
def test_absent_waits_for_a_lock_and_for_every_key_of_the_folder(cli, client, monkeypatch, name):
    lock = client.lock("deploy", 600)
    lock.acquire()
    client.put("deploy-log", "a neighbor")
    empty_at = []

    def change():
        client.put("deploy/z", "")
        lock.release()
        client.txn().then(Delete("deploy/z"), Put("deploy/a", "")).commit()
        empty_at.append(client.delete("deploy/a").revision)
        client.put("deploy/b", "")

    around_first_watch(monkeypatch, before=change)
    assert [json.loads(cli.ok("wait", name, "--absent", "-o", "json"))["header"]["revision"]] == empty_at


def test_compaction_does_not_end_the_wait(cli, client, monkeypatch):
    def put_and_compact():
        client.put("k", "v")
        client.put("other", "v")
        client.maintenance.compact(client.put("other", "v").revision)

    assert (around_first_watch(monkeypatch, before=put_and_compact), cli.ok("wait", "k")) == ([b"k"], b"OK\n")


def test_batch_refuses_a_wait_without_a_limit(cli):
    assert "--timeout" in error_line(cli("batch", stdin=b"wait k").err)


@pytest.mark.slow
def test_wait_lasts_through_a_failover(kv_cluster, monkeypatch):
    leader = kv_cluster.leader()
    others = [kv_cluster.endpoint(node) for node in kv_cluster.node_ids if node != leader]
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=",".join([kv_cluster.endpoint(leader), *others]))

    def fail_over():
        kv_cluster.kill(leader)
        with Client(others, timeout=WAIT_S) as client:
            client.put("k", "v")

    around_first_watch(monkeypatch, after=fail_over)
    assert cli("wait", "k", "--keep-endpoint-order").code == 0


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_outage_at_the_time_limit_is_not_a_negative_result(kv_cluster, monkeypatch):
    watched = around_first_watch(monkeypatch, after=lambda: kv_cluster.kill(1))
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=kv_cluster.endpoint(1))
    for timeout in ("0.5", "3", "30"):  # after a slow first read, the time is up before the outage begins
        result = cli("wait", "k", "--timeout", timeout)
        if watched:
            break
    assert (watched, result.code) == ([b"k"], ExitCode.FAILED)


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("ending", ["put", "Ctrl-C"])
def test_wait_that_starts_during_an_outage(kv_cluster, kv_client, monkeypatch, ending):
    kv_cluster.kill(1)
    monkeypatch.setenv("KV_TIMEOUT", "1")
    with subprocess.Popen([*COMMAND, "wait", "k"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert kv_cluster.endpoint(1).encode() in process.stderr.readline()
            if ending == "put":
                kv_cluster.restart(1)
                kv_client.put("k", "v")
            else:
                process.send_signal(signal.SIGINT)
            assert process.wait(WAIT_S) == (0 if ending == "put" else -signal.SIGINT)
        finally:
            process.kill()
