"""`incr`: applied by kvstore's state machine, and by compare-and-swap on etcd."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import AsyncClient, Client, FailedPrecondition, InvalidArgument
from kvclient.errors import OutOfRange

from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

INT64_MAX = 2**63 - 1


def test_counter_is_decimal_text_and_keeps_its_lease(client) -> None:
    assert [client.incr("n"), client.incr("n", -6), client.incr("n", by=0)] == [1, -5, -5]
    assert client.get("n").value == b"-5"
    lease_id = client.grant_lease(600).lease_id
    client.put("app/n", "41", lease=lease_id)
    assert client.namespace("app/").incr("n") == 42
    assert client.get("app/n").lease == lease_id


def test_ttl_is_set_only_when_the_counter_is_created(client) -> None:
    assert [client.incr("n", ttl=600), client.incr("n", ttl=900), client.incr("n")] == [1, 2, 3]
    assert [client.incr("permanent"), client.incr("permanent", ttl=600)] == [1, 2]
    (lease_id,) = client.list_leases()
    lease = client.get_lease(lease_id, keys=True)
    assert (lease.granted_ttl_s, lease.keys) == (600, (b"n",))


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("exactly_once", [True, False])
async def test_counter_with_a_ttl_counts_in_fixed_windows(virtual_cluster, exactly_once) -> None:
    async with AsyncClient(virtual_cluster.endpoints, exactly_once=exactly_once) as client:
        for _window in range(2):
            assert sorted(await asyncio.gather(*(client.incr("n", ttl=6) for _ in range(3)))) == [1, 2, 3]
            await asyncio.sleep(4)
            assert await client.incr("n", ttl=6) == 4
            await asyncio.sleep(4)
            assert await client.list_leases() == ()


@pytest.mark.slow
def test_errors_change_nothing(client) -> None:
    for value in ("", "ten", "1.5", " 1", "1\n", "+1", "1_0", "\u0661", str(INT64_MAX + 1), "1" * 5000):
        client.put("n", value)
        with pytest.raises(FailedPrecondition, match=r"cannot increment n: .*is not a 64-bit decimal integer"):
            client.incr("n", -1)
        assert client.get("n").value == value.encode()
    for value, by in ((INT64_MAX, 1), (-INT64_MAX, -2)):
        client.put("n", str(value))
        with pytest.raises(OutOfRange, match=f"n: the value is {value}, and adding {by} would overflow"):
            client.incr("n", by)
        assert client.incr("n", 0) == value
    for by, kind in ((1.0, TypeError), ("1", TypeError), (2**63, ValueError)):
        with pytest.raises(kind):
            client.incr("n", by)
    with pytest.raises(InvalidArgument):
        client.incr("")


@pytest.mark.kv_cluster(nodes=1)
async def test_concurrent_increments_each_have_their_own_outcome(virtual_cluster) -> None:
    async with AsyncClient(virtual_cluster.endpoints) as client:
        await client.put("n", str(INT64_MAX - 2))
        calls = [asyncio.ensure_future(client.incr("n", by)) for by in (1, 5, -100, 1)]
        await asyncio.sleep(0)
        first, overflowed, _, last = await asyncio.gather(*calls, return_exceptions=True)
        assert (first, type(overflowed), last) == (INT64_MAX - 1, OutOfRange, INT64_MAX - 100)
        assert (await client.get("n")).version == 4
        assert await asyncio.gather(*(client.incr("m") for _ in range(1200))) == list(range(1, 1201))


@pytest.mark.kv_cluster(nodes=1)
async def test_increment_cancelled_before_it_is_sent_is_not_applied(virtual_cluster) -> None:
    async with AsyncClient(virtual_cluster.endpoints) as client:
        calls = [asyncio.ensure_future(client.incr("n", by)) for by in (1, 10, 100)]
        await asyncio.sleep(0)  # they are queued, and wait for the connection
        calls[1].cancel()
        assert (await calls[0], await calls[2]) == (1, 101)


@pytest.mark.slow
def test_each_increment_is_applied_once_while_leaders_crash() -> None:
    with InProcessCluster(nodes=3) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        values, is_done = [], False

        def count() -> None:
            while not is_done:
                values.append(client.incr("n"))

        def wait_for_progress() -> None:
            goal = len(values) + 100
            block_until(lambda: len(values) > goal)

        with ThreadPoolExecutor(8) as pool:
            workers = [pool.submit(count) for _ in range(8)]
            try:
                for _ in range(2):
                    wait_for_progress()
                    leader = cluster.leader()
                    cluster.kill(leader)
                    wait_for_progress()
                    cluster.restart(leader)
            finally:
                is_done = True
        for worker in workers:
            worker.result()
        assert sorted(values) == list(range(1, len(values) + 1))
        assert client.get("n").value == b"%d" % len(values)


def test_shell_command(cli) -> None:
    assert cli.ok("incr", "n") == b"1\n"
    assert cli.ok("-o", "json", "incr", "--by", "-5", "n") == b'{"value": -4}\n'
    cli.ok("incr", "--ttl", "600", "window")
    assert len(cli.ok("lease", "list").split()) == 1
    cli.ok("put", "n", "ten")
    assert cli("incr", "n").code == 3
