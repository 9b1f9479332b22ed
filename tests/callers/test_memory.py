"""One limit covers what all callers hold, and a stalled connection, or else the heaviest, pays for exceeding it."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from kvstore.callers import Account, ProcessMemory
from tests.callers.helpers import Node

MB = 1 << 20


def test_heaviest_caller_loses_its_heaviest_connection_whoever_exceeds_the_limit():
    node = Node(memory_max=100 * MB)
    small, large = [node.connect("greedy") for _ in range(10)], node.connect("greedy")
    for account in small:
        account.hold(5 * MB)
    large.hold(11 * MB)
    node.connect("modest").hold(40 * MB)  # the largest connection, but not the heaviest caller
    assert list(node.cut_off) == [large]
    assert f"user greedy holds {61 * MB} bytes" in node.cut_off[large]
    assert (node.scheduler.held_bytes, node.usage("greedy").cut_offs) == (90 * MB, 1)


async def test_stalled_connection_is_closed_before_a_heavier_one_that_reads():
    node = Node(memory_max=100 * MB)
    reading, stalled = node.connect("user"), node.connect("user")
    for account, size in ((reading, 70 * MB), (stalled, 20 * MB)):
        account.hold(size)
        account.note_unsent(size)
    await asyncio.sleep(60)
    reading.note_unsent(69 * MB)
    reading.hold(15 * MB)
    assert list(node.cut_off) == [stalled]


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
    account.hold(MB)
    assert not account.has_room()
    account.log_in("alice")
    account.hold(30 * MB)
    assert account.has_room()
    assert (node.usage("client port").held_bytes, node.usage("alice").held_bytes) == (0, 31 * MB)


def test_connection_that_holds_more_than_is_free_is_held_back_and_its_neighbours_are_not():
    node = Node(memory_max=100 * MB)
    greedy, neighbour = node.connect(""), node.connect("")
    while greedy.has_room():
        greedy.hold(MB)
    assert greedy.held_bytes == 51 * MB
    neighbour.hold(20 * MB)
    assert neighbour.has_room()
    assert not node.cut_off


@given(st.lists(st.tuples(st.integers(0, 5), st.sampled_from(["a", "b", "", "out", "close"]) | st.integers(0, 500))))
def test_limit_is_kept_and_totals_add_up(steps):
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
        assert held_bytes == node.scheduler.held_bytes == sum(c.held_bytes for c in node.scheduler.callers()) <= 700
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
        """Let a caller take memory until it is cut off, and return the peak of the process."""
        account, peak = self.node.connect("greedy"), 0
        while account not in self.node.cut_off:
            peak = max(peak, self.resident_bytes())
            account.hold(MB)
        return peak


def test_memory_that_the_accounts_miss_counts_against_the_limit():
    process = Process(copies=3)
    modest = process.node.connect("modest")
    modest.hold(MB)
    assert 790 * MB < process.fill() < 810 * MB
    assert modest not in process.node.cut_off


def test_free_memory_is_released_before_anybody_is_cut_off():
    process = Process()
    process.free = 600 * MB
    process.node.connect("user").hold(600 * MB)
    assert (process.free, process.node.cut_off) == (0, {})


def test_growth_of_the_node_itself_leaves_callers_a_quarter_and_is_soon_forgotten():
    process = Process()
    process.own += 2000 * MB
    assert process.fill() - process.own == 187 * MB
    process.node.scheduler.measure_memory()
    process.node.now += 1000
    assert process.fill() - process.own == 700 * MB


def test_lasting_flood_does_not_become_part_of_the_baseline():
    process = Process(copies=2)
    process.node.connect("greedy").hold(300 * MB)
    process.node.now += 1000
    assert process.fill() < 810 * MB


def leak(process: Process, account: Account, size: int) -> None:
    """Let the process grow in a slice of `account`, which declares nothing."""

    def grow() -> None:
        process.own += size
        process.node.now += 0.001

    process.node.now += 0.001
    account.run(grow)


def test_growth_that_nobody_declared_goes_to_the_connection_in_whose_slice_it_happened():
    process = Process(copies=0)
    node = process.node
    leaky, modest = node.connect("leaky"), node.connect("modest")
    modest.hold(150 * MB)
    process.own += 150 * MB
    while not node.cut_off:
        assert process.resident_bytes() < (100 + 748) * MB
        leak(process, leaky, MB)
        leak(process, modest, 0)
    assert list(node.cut_off) == [leaky]
    assert node.scheduler.held_bytes == 150 * MB


def test_undeclared_memory_is_no_longer_charged_once_it_is_freed():
    process = Process(copies=0)
    account = process.node.connect("user")
    for _ in range(300):
        leak(process, account, MB)
    assert account.held_bytes > 200 * MB
    process.own -= 300 * MB
    leak(process, account, 0)
    assert account.held_bytes == 0
