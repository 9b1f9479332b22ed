"""A flood of writes waits outside the log."""

import asyncio

import pytest

from kvstore.callers import WINDOW_UNITS, Account, Ticket
from kvstore.callers.tree import TURN_S
from tests.callers.helpers import Node

BATCH = 32  # too large for a caller's reserve


def fill(node: Node, account: Account) -> list[Ticket]:
    return list(iter(lambda: node.scheduler.writes.try_enter(account, BATCH), None))


def drain(node: Node, tickets: list[Ticket]) -> None:
    for ticket in tickets:
        node.scheduler.writes.leave(ticket, is_applied=True)


def test_caller_that_writes_alone_gets_the_whole_window_and_another_still_enters_at_once():
    node = Node()
    flood, window = node.connect("flood"), node.scheduler.writes
    tickets = fill(node, flood)
    assert len(tickets) * BATCH == WINDOW_UNITS
    drain(node, [window.try_enter(node.connect("other"), 1), *tickets])
    assert len(fill(node, flood)) * BATCH == WINDOW_UNITS


def test_callers_share_the_window_whatever_their_connections():
    node = Node()
    node.scheduler.writes.try_enter(node.connect("other"), 1)
    assert sum(len(fill(node, node.connect("flood"))) for _ in range(10)) * BATCH == WINDOW_UNITS // 2


def test_window_grows_with_the_distance_between_nodes():
    node = Node()
    account, window = node.connect("flood"), node.scheduler.writes
    ticket = window.try_enter(account, 1)
    node.now += 10 * TURN_S
    drain(node, [ticket])
    assert len(fill(node, account)) * BATCH == pytest.approx(10 * WINDOW_UNITS, abs=BATCH)


@pytest.mark.parametrize(("apply_s", "in_flight"), [(0, 10), (5 * TURN_S, 1)], ids=["distant nodes", "slow to apply"])
def test_large_writes_overlap_only_if_their_time_goes_to_waiting(apply_s, in_flight):
    node = Node()
    account, window = node.connect("flood"), node.scheduler.writes
    ticket = window.try_enter(account, WINDOW_UNITS)
    node.now += 9.5 * TURN_S
    window.charge(apply_s)
    drain(node, [ticket])
    assert len(list(iter(lambda: window.try_enter(account, WINDOW_UNITS), None))) == in_flight


async def test_a_few_small_writes_pass_the_large_ones_of_their_caller_without_starving_them():
    node = Node()
    account, window = node.connect("host"), node.scheduler.writes
    large = window.try_enter(account, WINDOW_UNITS)
    waiting = asyncio.create_task(window.wait(account, WINDOW_UNITS))
    await asyncio.sleep(0)

    small = list(iter(lambda: window.try_enter(account, 1), None))
    assert 0 < len(small) < BATCH
    drain(node, [large])
    await waiting
    drain(node, small)
    assert len(list(iter(lambda: window.try_enter(account, 1), None))) == len(small)


async def test_light_connection_of_the_same_caller_goes_first():
    node = Node()
    flood, light, window = node.connect(""), node.connect(""), node.scheduler.writes
    tickets = fill(node, flood)
    flood.charge(0.1)
    waiting = [asyncio.create_task(window.wait(account, BATCH)) for account in (flood, flood, light)]
    await asyncio.sleep(0)
    drain(node, tickets[:1])
    await asyncio.sleep(0)
    assert [task.done() for task in waiting] == [False, False, True]

    waiting[0].cancel()  # while it waits
    drain(node, tickets[1:])
    waiting[1].cancel()  # after it was admitted
    await asyncio.wait(waiting)
    drain(node, [waiting[2].result()])
    assert len(fill(node, flood)) * BATCH == WINDOW_UNITS


def test_time_of_applying_is_charged_to_the_writers():
    node = Node()
    window = node.scheduler.writes
    tickets = [window.try_enter(node.connect("heavy"), 90), window.try_enter(node.connect("light"), 10)]
    window.charge(1.0)
    drain(node, tickets)
    assert (node.usage("heavy").used_s, node.usage("light").used_s) == pytest.approx((0.9, 0.1))
