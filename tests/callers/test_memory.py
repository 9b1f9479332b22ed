"""One limit covers what all callers hold. At the limit they wait, and only one that makes no progress is closed."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.callers import Account, ProcessMemory
from tests.callers.helpers import Node

MB = 1 << 20


def with_responses(account: Account, size: int) -> Account:
    account.hold(size - account.unsent_bytes)
    account.note_transfers(unsent_bytes=size, reserved_bytes=0)
    return account


@pytest.mark.slow
async def test_connection_that_reads_however_slowly_is_not_closed_and_delays_no_other_caller():
    node = Node(memory_max=100 * MB)
    other, neighbour = node.connect("other"), node.connect("user")
    slow = with_responses(node.connect("user"), 110 * MB)
    waiting = asyncio.create_task(neighbour.wait_until(neighbour.can_build_large_response))
    while not waiting.done():
        assert other.can_build_large_response()
        assert neighbour.can_read_input()
        with_responses(slow, slow.unsent_bytes - MB)
        await asyncio.sleep(2)
    assert (slow.held_bytes, node.cut_off) == (100 * MB, {})
    assert (node.usage("user").is_slowed, node.usage("other").is_slowed) == (True, False)


async def test_stalled_connections_are_closed_only_as_far_as_somebody_needs_their_memory():
    node = Node(memory_max=100 * MB)
    reading, _, stalled, new = (with_responses(node.connect("user"), size * MB) for size in (70, 15, 20, 0))
    await asyncio.sleep(60)
    assert not node.cut_off
    with_responses(reading, 69 * MB)
    await new.wait_until(new.can_build_large_response)
    assert list(node.cut_off) == [stalled]
    assert f"user user holds {104 * MB} bytes" in node.cut_off[stalled]


async def test_connections_that_wait_for_each_others_memory_lose_the_largest():
    node = Node(memory_max=100 * MB)
    accounts = [node.connect("user") for _ in range(3)]
    for account, size in zip(accounts, (55, 60, 50), strict=True):
        account.hold(size * MB)
    waits = asyncio.gather(*(account.wait_until(account.can_read_input, blocks_input=True) for account in accounts))
    await asyncio.sleep(3)  # even the highest overcommit is not enough
    assert not node.cut_off
    await waits
    assert list(node.cut_off) == [accounts[1]]


async def test_responses_that_did_not_wait_are_not_kept_beyond_twice_the_limit():
    node = Node(memory_max=100 * MB)
    greedy, other = with_responses(node.connect("greedy"), 201 * MB), node.connect("other")
    await asyncio.wait_for(other.wait_until(other.can_build_large_response), 1)
    assert list(node.cut_off) == [greedy]


def test_anonymous_callers_displace_only_each_other_and_the_oldest_first():
    node = Node(memory_max=80 * MB)
    user, other_host, other_port = node.connect("user"), node.connect(host="other"), node.connect(port="metrics port")
    for account in (user, other_host, other_port):
        account.hold(2 * MB)
    idle = [node.connect() for _ in range(8)]
    for account in idle:
        account.hold(MB)
    login = node.connect()
    login.hold(MB + 1000)
    assert list(node.cut_off) == idle[:2]


def test_logging_in_takes_the_memory_out_of_the_pool():
    node = Node(memory_max=70 * MB)
    account = node.connect()
    with_responses(account, 5 * MB)
    assert not account.can_build_large_response()
    account.log_in("alice")
    account.hold(26 * MB)
    assert account.can_build_large_response()
    assert (node.usage("client port").held_bytes, node.usage("alice").held_bytes) == (0, 31 * MB)


def test_connection_with_unread_responses_is_held_back_at_half_of_the_limit_and_its_neighbours_are_not():
    node = Node(memory_max=100 * MB)
    greedy, neighbour = node.connect(""), node.connect("")
    while greedy.can_build_large_response():
        with_responses(greedy, greedy.unsent_bytes + MB)
    assert greedy.held_bytes == 51 * MB
    neighbour.hold(20 * MB)
    assert neighbour.can_build_large_response()
    assert not node.cut_off


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 5), st.sampled_from(["a", "b", "", "out", "close"]) | st.integers(0, 500))))
def test_limit_of_the_pool_is_kept_and_totals_add_up(steps):
    node = Node(memory_max=700)
    accounts = [node.connect(host=f"host {number % 2}") for number in range(6)]
    for index, step in steps:
        account = accounts[index]
        if isinstance(step, int):
            account.hold(step)
        elif step == "close":
            account.close()
        elif step == "out":
            account.log_out()
        else:
            account.log_in(step)
        held_bytes = sum(account.held_bytes for account in accounts)
        assert held_bytes == node.scheduler.held_bytes == sum(c.held_bytes for c in node.scheduler.callers())
        assert node.usage("client port").held_bytes <= 100


class Process:
    """A node whose process holds `own` bytes, `copies` times what the accounts count, and `free` in the allocator."""

    def __init__(self, *, copies: int = 1) -> None:
        self.own, self.free, self.copies, self.node = 100 * MB, 0, copies, None
        self.node = Node(memory_max=748 * MB, process=ProcessMemory(self.resident_bytes, self.release))

    def resident_bytes(self) -> int:
        return self.own + self.free + self.copies * (self.node.scheduler.held_bytes if self.node else 0)

    def release(self) -> None:
        self.free = 0

    def fill(self) -> int:
        """Let a caller take memory until it has to wait, and return the peak of the process."""
        account, peak = self.node.connect("greedy"), 0
        while account.can_build_large_response():
            peak = max(peak, self.resident_bytes())
            account.hold(MB)
        account.close()
        return peak


def test_memory_that_the_accounts_miss_counts_against_the_limit():
    process = Process(copies=3)
    assert 790 * MB < process.fill() < 810 * MB


def test_free_memory_is_released_before_anybody_waits():
    process = Process()
    process.free = 600 * MB
    (account := process.node.connect("user")).hold(600 * MB)
    assert (process.free, account.can_build_large_response()) == (0, True)


def test_growth_of_the_node_itself_leaves_callers_a_quarter_and_is_soon_forgotten():
    process = Process()
    process.own += 2000 * MB
    assert process.fill() - process.own == 187 * MB
    process.node.scheduler.memory.measure()
    process.node.now += 1000
    assert process.fill() - process.own == 700 * MB


def test_lasting_flood_does_not_become_part_of_the_baseline():
    process = Process(copies=2)
    process.node.connect("greedy").hold(300 * MB)
    process.node.now += 1000
    assert process.fill() < 810 * MB
