"""`kv-client locks`."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest
from kvclient import Client
from kvclient._connection.manager import ConnectionManager

from tests.client.cli.runner import CliRunner
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


def listed(cli: CliRunner, *arguments: str) -> dict[str, list[list[str]]]:
    """Return the first word of the description of each lock's holders and waiters."""
    return {
        lock["name"]: [
            [each["description"].partition(" ")[0] for each in lock[part]] for part in ("holders", "waiters")
        ]
        for lock in json.loads(cli.ok("locks", *arguments, "-o", "json"))
    }


def test_every_kind_of_lock_is_listed_with_its_holders_and_waiters(endpoint, monkeypatch):
    def pass_through(lock):
        with lock:
            pass

    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    with Client(endpoint, timeout=WAIT_S) as client, ThreadPoolExecutor() as pool, ExitStack() as held:
        client.put_many({"job/0123456789ab": "data", "job/state": "data"})
        client.put("job/temporary", "data", ttl=600)
        job = held.enter_context(client.lock("job", ttl=600, holder="a"))
        held.enter_context(client.lock("job/part", ttl=600, holder="b"))
        held.enter_context(client.election("chief", ttl=600).campaign("c"))
        for holder in "de":
            held.enter_context(client.semaphore("pool", 2, ttl=600, holder=holder))
            held.enter_context(client.rwlock("table", ttl=600, holder=holder).read())
        for waiter in (
            client.lock("job", ttl=600, holder="w"),
            client.semaphore("pool", 2, ttl=600, holder="w"),
            client.rwlock("table", ttl=600, holder="w").write(),
        ):
            pool.submit(pass_through, waiter)
        jobs = {"job": [["a"], ["w"]], "job/part": [["b"], []]}
        shared = [["d", "e"], ["w"]]
        block_until(lambda: sum(len(waiters) for _, waiters in listed(cli).values()) == 3)
        assert listed(cli) == {"chief": [["c"], []], **jobs, "pool": shared, "table": shared}
        assert listed(cli, "job") == listed(cli, "job/") == jobs
        assert listed(cli, job.key.decode()) == {}  # a part of a queue does not show who holds the lock
        first_row = cli.ok("locks", "job").decode().split("\t")[:4]
        assert first_row == ["job", "holds", f"{job.lease_id:x}", str(job.fencing_token)]


def test_reader_sees_its_locks_without_a_denial_or_other_values(kv_cluster, kv_client, monkeypatch):
    auth = kv_client.auth
    kv_client.put("app/big", bytes(100_000))
    with ExitStack() as held:
        app, _, part = (held.enter_context(kv_client.lock(name, holder="a")) for name in ("app/job", "secret", "part"))
        auth.add_role("reader")
        auth.grant_permission("reader", "read", "app/", prefix=True)
        auth.grant_permission("reader", "read", part.key)
        for user in ("root", "reader"):
            auth.add_user(user, user)
            auth.grant_role(user, user)
        auth.enable()
        run_unary, results = ConnectionManager.run_unary, []

        async def record(*arguments, **options):
            results.append(result := await run_unary(*arguments, **options))
            return result

        cli = CliRunner(monkeypatch, KV_ENDPOINTS=kv_cluster.endpoints[0], KV_USER="reader:reader")
        with monkeypatch.context() as patch:
            patch.setattr(ConnectionManager, "run_unary", record)
            result = cli("locks")
        assert [line.split()[0] for line in result.out.splitlines()] == [b"app/job"]
        assert "part" in result.err
        assert app.key.decode() in repr(results)
        assert len(repr(results)) < 100_000
        assert cli("locks", "secret").code == 3
        with Client(kv_cluster.endpoints, user="root", password="root", timeout=WAIT_S) as root:
            root.auth.disable()


def test_locks_are_listed_if_replies_without_values_have_no_leases(endpoint, monkeypatch):
    """etcd 3.7 gives such replies."""
    run_unary, leases, results = ConnectionManager.run_unary, [], []

    async def omit_leases(connections, call, *arguments, **options):
        results.append(result := await run_unary(connections, call, *arguments, **options))
        if not getattr(call.request, "keys_only", False):
            return result
        leases.extend(kv.lease for kv in result)
        return replace(result, kvs=tuple(replace(kv, lease=0) for kv in result))

    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    with (
        Client(endpoint, timeout=WAIT_S) as client,
        client.lock("job", holder="a"),
        client.semaphore("pool", 2, holder="b"),
    ):
        client.put("short/1f", "", lease=client.grant_lease(600, lease_id=0x1F))
        client.put("users/1234567890", bytes(100_000))
        monkeypatch.setattr(ConnectionManager, "run_unary", omit_leases)
        assert listed(cli, "users") == {}
        assert len(repr(results)) < 100_000
        assert listed(cli) == {"job": [["a"], []], "pool": [["b"], []], "short": [[""], []]}
        assert any(leases)
