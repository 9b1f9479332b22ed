"""Callers take turns by the time that their slices took."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvstore.callers import Account
from kvstore.callers.tree import SLICE_S, TURN_S
from tests.callers.helpers import Node


@asynccontextmanager
async def flooding(node: Node, accounts: list[Account], *, slice_s: float = 0.001) -> AsyncIterator[None]:
    async def work() -> None:
        while True:
            node.now += slice_s
            await asyncio.sleep(0)

    tasks = [account.spawn(work()) for account in accounts]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def run_for(node: Node, seconds: float) -> None:
    end = node.now + seconds
    while node.now < end:  # noqa: ASYNC110 - the floods advance the clock
        await asyncio.sleep(0)


async def wait_for_slice(node: Node, account: Account) -> float:
    """Return how long a short slice had to wait."""

    async def work() -> float:
        node.now += 0.00001
        return node.now

    started_at = node.now
    return await account.spawn(work()) - started_at


async def test_callers_get_equal_time_whatever_their_connections_and_slices():
    node = Node()
    many, long = [node.connect("many") for _ in range(50)], [node.connect("long") for _ in range(2)]
    anonymous = [node.connect(host=f"host {number}") for number in range(50)]
    async with flooding(node, many, slice_s=0.0002), flooding(node, long, slice_s=0.02), flooding(node, anonymous):
        await run_for(node, 3)
    for name in ("many", "long", "client port"):
        assert node.usage(name).used_s == pytest.approx(1, rel=0.2)
        assert node.usage(name).is_slowed
        assert node.usage(name).waited_s > 1


async def test_lone_caller_gets_whole_turns_and_others_run_between_them():
    node = Node()
    async with flooding(node, [node.connect("flood") for _ in range(100)]):
        await run_for(node, 0.2)
        longest_pass_s = 0.0
        for _ in range(200):
            before = node.now
            await asyncio.sleep(0)
            longest_pass_s = max(longest_pass_s, node.now - before)
    assert TURN_S / 2 < longest_pass_s <= TURN_S + 2 * SLICE_S


@pytest.mark.parametrize(
    ("flooder", "bystander"), [("flood", "other"), (None, "other"), (None, None), ("", "")], ids=str
)
async def test_bystander_on_the_same_host_does_not_queue_behind_a_flood(flooder, bystander):
    node = Node()
    account, flood = node.connect(bystander), [node.connect(flooder) for _ in range(4)]
    async with flooding(node, flood * 100):
        waits = []
        for _ in range(20):
            await run_for(node, 0.05)
            waits.append(await wait_for_slice(node, account))
    assert max(waits) < TURN_S + 2 * SLICE_S


async def test_all_input_that_is_ready_runs_in_one_pass_of_the_loop():
    node = Node()
    accounts = [node.connect("") for _ in range(128)]

    def receive() -> None:
        node.now += 0.0002

    for _ in range(100):
        node.now += 0.03  # replicating the previous requests
        for account in accounts:
            account.run(receive)
        assert not any(account.waiting for account in accounts)


@pytest.mark.parametrize("sync_s", [0.02, 0.1])
@pytest.mark.parametrize("is_flooded", [False, True])
async def test_requests_keep_their_share_beside_a_disk_that_blocks_every_pass(sync_s, is_flooded):
    node = Node()
    accounts, syncs = [node.connect("") for _ in range(100)], 0

    async def request() -> None:
        for _ in range(2):
            node.now += 0.0002
            await asyncio.sleep(0)

    async with flooding(node, [node.connect("flood")] * (100 * is_flooded)):
        for _ in range(5):
            requests, syncs = [account.spawn(request()) for account in accounts], 0
            while not all(task.done() for task in requests):
                node.now += sync_s
                syncs += 1
                await asyncio.sleep(0)
            assert syncs <= (12 if is_flooded else 3)


async def test_long_command_gets_half_of_the_time_beside_a_flood():
    node = Node()
    async with flooding(node, [node.connect("flood") for _ in range(100)]):
        node.is_applying = True
        for _ in range(200):
            node.now += SLICE_S
            for _ in range(30):  # the node loop lets requests in between two slices
                await asyncio.sleep(0)
        node.is_applying = False
    assert node.usage("flood").used_s == pytest.approx(200 * SLICE_S, rel=0.2)


@pytest.mark.parametrize("slice_s", [0.001, 0.06])
async def test_light_caller_takes_several_steps_in_one_pause(slice_s):
    node = Node()
    light, durations = node.connect("light"), []

    async def request() -> None:
        for _ in range(6):
            node.now += 0.00001
            await asyncio.sleep(0)

    async with flooding(node, [node.connect("heavy") for _ in range(100)], slice_s=slice_s):
        for _ in range(10):
            await run_for(node, 0.1)
            started_at = node.now
            await light.spawn(request())
            durations.append(node.now - started_at)
    assert max(durations) < 2.5 * max(TURN_S, slice_s)  # and not one turn for each step


async def test_bystander_that_waited_for_a_long_slice_is_not_reported_as_slowed():
    node = Node()
    light = node.connect("light")
    async with flooding(node, [node.connect("heavy") for _ in range(3)], slice_s=0.06):
        for _ in range(6):
            await run_for(node, 0.01)
            await wait_for_slice(node, light)
        await run_for(node, 0.2)
    light.caller.note_wait(node.now - 0.06, node.now)
    assert (node.usage("heavy").is_slowed, node.usage("light").is_slowed) == (True, False)


async def test_time_used_alone_is_not_held_against_a_caller():
    node = Node()
    async with flooding(node, [node.connect("first")], slice_s=0.01):
        await run_for(node, 10)
        async with flooding(node, [node.connect("second")], slice_s=0.01):
            await run_for(node, 1)
    assert node.usage("second").used_s == pytest.approx(0.5, abs=0.05)


async def test_new_connections_do_not_starve_an_older_one():
    node = Node()
    older, tasks = node.connect(), []

    async def handshake() -> None:
        node.now += 0.001

    async def two_handshakes() -> None:
        await handshake()
        await asyncio.sleep(0)
        await handshake()

    async with flooding(node, [node.connect("user")]):
        task = older.spawn(two_handshakes())
        while not task.done():
            assert len(tasks) < 5000
            tasks.append((account := node.connect()).spawn(handshake()))
            tasks[-1].add_done_callback(lambda _, account=account: account.close())
            await asyncio.sleep(0)
        await asyncio.gather(*tasks)


async def test_waiting_task_can_be_cancelled_time_out_and_change_its_caller():
    node = Node()
    account = node.connect()

    async def time_out() -> str:
        try:
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        except TimeoutError:
            return "timed out"
        return "woken"

    async with flooding(node, [node.connect("flood")]):
        await run_for(node, 0.1)
        cancelled, moved = account.spawn(time_out()), account.spawn(time_out())
        await asyncio.sleep(0)
        cancelled.cancel()
        account.log_in("alice")
        assert await moved == "timed out"
        await asyncio.wait([cancelled])
    assert cancelled.cancelled()
    assert node.scheduler.held_bytes == 0


async def test_peer_neither_waits_nor_is_charged():
    node = Node()
    peer = node.connect(port="peer port")
    peer.exempt()
    async with flooding(node, [node.connect("flood")]):
        while not node.scheduler.is_contended:  # noqa: ASYNC110 - the flood uses up a turn
            await asyncio.sleep(0)
        peer.run(lambda: peer.hold(1 << 40))
        (user := node.connect("user")).run(lambda: None)
        assert (len(peer.waiting), len(user.waiting)) == (0, 1)
    assert node.usage("peer port").used_s == node.usage("peer port").held_bytes == 0


def test_callers_without_connections_are_forgotten():
    node = Node()
    for number in range(2000):
        node.connect("", host=f"host {number}").close()
    assert len(node.scheduler.callers()) < 300
    assert len(node.scheduler.pool("client port").children) < 300


async def test_adopted_task_is_charged_to_its_new_account():
    node = Node()
    first, second = node.connect("first"), node.connect("second")
    held_before = first.held_bytes, second.held_bytes

    async def work() -> None:
        node.now += 0.001

    task = first.spawn(work())
    assert second.adopt(task)
    await task
    assert (node.usage("first").used_s, node.usage("second").used_s) == (0, pytest.approx(0.001))
    assert (first.held_bytes, second.held_bytes) == held_before


async def test_task_that_waits_behind_a_flood_cannot_be_adopted():
    node = Node()
    flooder, bystander = node.connect("flood"), node.connect("other")
    async with flooding(node, [flooder] * 100):
        await run_for(node, 0.2)
        task = flooder.spawn(asyncio.sleep(0))
        await asyncio.sleep(0)
        assert not bystander.adopt(task)  # the bystander would wait behind the flood too
        await task
