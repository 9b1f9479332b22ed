"""The writes of `kv-client` survive the leader's death, and its sessions leave nothing behind."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvcli.common import ExitCode
from kvclient import Client

from kvstore.replica.requests.writes import WriteTracker
from tests.client.cli.runner import CliRunner
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

# Each command, its input, the start of its output, and the revisions and leases that it adds.
WRITES = [
    ("put k 7", b"", b"OK", 1, 0),
    ("put --ttl 600 k 7", b"", b"OK", 1, 1),
    ("put --lease a k 7", b"", b"OK", 1, 0),
    ("del k", b"", b"1", 1, 0),
    ("cas k 2 7", b"", b"OK", 1, 0),
    ("incr k", b"", b"3", 1, 0),
    ("txn", b'value("k") = "2"\n\nput k 7\n', b"SUCCESS", 1, 0),
    ("import", b'{"key": "k", "value": "7"}\n', b"change k", 1, 0),
    ("rollback k --to 2 --yes", b"", b"", 1, 0),
    ("lease grant 600", b"", b"", 0, 1),
    ("lease revoke a", b"", b"OK", 0, -1),
]
each_write = pytest.mark.parametrize("write", WRITES, ids=lambda write: write[0])


def prepare(client: Client) -> None:
    client.put("k", "1")
    client.put("k", "2")
    client.grant_lease(600, lease_id=0xA)


def run_and_check(cli: CliRunner, client: Client, write) -> None:
    command, stdin, output, revisions, leases = write
    result = cli(*command.split(), stdin=stdin)
    assert result.code == 0, result
    assert result.out.startswith(output)
    assert (client.get("k", prefix=True).revision, len(client.list_leases())) == (3 + revisions, 1 + leases)


@pytest.mark.long
@each_write
def test_write_is_applied_once_if_the_leader_dies_before_it_answers(monkeypatch, write):
    with InProcessCluster() as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        prepare(client)
        leader, is_applied = cluster.leader(), threading.Event()
        doomed = cluster.servers.node(leader).replica.writes

        def answer_no_write(batch, results):
            if any(entry.session for entry in batch.entries):
                is_applied.set()
            else:
                WriteTracker.on_applied(doomed, batch, results)

        def kill_leader():
            assert is_applied.wait(WAIT_S)
            cluster.kill(leader)

        monkeypatch.setattr(doomed, "on_applied", answer_no_write)
        cli = CliRunner(monkeypatch, KV_ENDPOINTS=",".join([cluster.endpoint(leader), *cluster.endpoints]))
        with ThreadPoolExecutor() as executor:
            killing = executor.submit(kill_leader)
            run_and_check(cli, client, write)
            killing.result()


@each_write
@pytest.mark.needs("etcd")
@pytest.mark.release("parity")
def test_write_works_against_etcd(monkeypatch, real_etcd, write):
    with Client(real_etcd.endpoint(1), timeout=WAIT_S) as client:
        prepare(client)
        run_and_check(CliRunner(monkeypatch, KV_ENDPOINTS=real_etcd.endpoint(1)), client, write)


def sessions_of_clients(cluster: InProcessCluster) -> list[int]:
    store = cluster.servers.node(cluster.leader()).store
    return cluster._call(lambda: [session for session in range(1, 100) if store.session_token_hash(session)])


def test_loop_through_a_follower_keeps_one_session_and_reads_open_none(monkeypatch):
    # A command waits only so long for the node to note its end, and the machine may be busy.
    monkeypatch.setattr("kvclient._connection.context.CONNECT_TIMEOUT_MAX_S", WAIT_S)
    with InProcessCluster() as cluster:
        cli = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoint(cluster.leader() % 3 + 1))
        cli.ok("get", "--prefix", "")
        assert not sessions_of_clients(cluster)
        for _ in range(5):
            cli.ok("incr", "k")
            assert cli("cas", "k", "wrong", "0").code == ExitCode.NEGATIVE_RESULT
        assert len(sessions_of_clients(cluster)) == 1


def test_killed_commands_evict_only_each_other(monkeypatch):
    monkeypatch.setattr("kvstore.state.limits.state_limits.StateLimits.transient_sessions_max", 3)
    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        client.put("k", "0")
        (long_lived,) = sessions_of_clients(cluster)

        async def say_nothing(*_):
            pass

        monkeypatch.setattr("kvclient._connection.session.driver._SessionStream.finish", say_nothing)
        for _ in range(10):
            CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoint(1)).ok("incr", "k")
        assert sessions_of_clients(cluster) == [long_lived, *range(long_lived + 8, long_lived + 11)]


def test_keys_can_be_deleted_from_a_full_store(monkeypatch):
    with InProcessCluster(nodes=1, quota_backend_bytes=4 << 20) as cluster:
        cli = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoint(1))
        refusals = (cli("put", f"k{number}", "-", stdin=bytes(200_000)) for number in range(100))
        assert next(result for result in refusals if result.code).code == ExitCode.FAILED
        assert b"NOSPACE" in cli.ok("alarm", "list")
        assert cli.ok("del", "k0") == b"1\n"
