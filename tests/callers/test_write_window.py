"""A flood of writes waits outside the log."""

import asyncio

import pytest

from kvstore.callers import Account, Ticket
from kvstore.callers.write_window import NARROW_UNITS, WIDE_UNITS
from tests.callers.helpers import Node

BATCH = 8


def fill(node: Node, account: Account) -> list[Ticket]:
    return list(iter(lambda: node.scheduler.writes.try_enter(account, BATCH), None))


def drain(node: Node, tickets: list[Ticket]) -> None:
    for ticket in tickets:
        node.scheduler.writes.leave(ticket, is_applied=True)


def test_window_is_wide_only_while_nobody_else_writes():
    node = Node()
    flood, window = node.connect("flood"), node.scheduler.writes
    tickets = fill(node, flood)
    assert len(tickets) * BATCH == WIDE_UNITS
    drain(node, [window.try_enter(node.connect("other"), 1), *tickets])
    node.now += 1
    drain(node, tickets := fill(node, flood))
    assert len(tickets) * BATCH == NARROW_UNITS
    node.now += 10
    drain(node, tickets := fill(node, flood))
    assert len(tickets) * BATCH == WIDE_UNITS
    window.narrow()  # a client of another node has written
    assert len(fill(node, flood)) * BATCH == NARROW_UNITS


def test_callers_share_the_window_whatever_their_connections():
    node = Node()
    node.scheduler.writes.try_enter(node.connect("other"), 1)
    assert sum(len(fill(node, node.connect("flood"))) for _ in range(10)) * BATCH == NARROW_UNITS // 2


def test_window_grows_with_the_distance_between_nodes():
    node = Node()
    account, window = node.connect("flood"), node.scheduler.writes
    ticket = window.try_enter(account, 1)
    node.now += 0.08
    drain(node, [ticket])
    window.narrow()
    assert len(fill(node, account)) * BATCH == pytest.approx(10 * NARROW_UNITS, abs=BATCH)


async def test_light_connection_of_the_same_caller_goes_first():
    node = Node()
    flood, light, window = node.connect(""), node.connect(""), node.scheduler.writes
    window.narrow()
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
    assert flood.write_units == light.write_units == 0
    assert len(fill(node, flood)) * BATCH == NARROW_UNITS


def test_time_of_applying_is_charged_to_the_writers():
    node = Node()
    window = node.scheduler.writes
    tickets = [window.try_enter(node.connect("heavy"), 90), window.try_enter(node.connect("light"), 10)]
    window.charge(apply_s=0.75, sync_s=0.25)
    drain(node, tickets)
    assert (node.usage("heavy").used_s, node.usage("light").used_s) == pytest.approx((0.9, 0.1))


def test_caller_keeps_its_share_between_its_writes():
    node = Node()
    flood, window = node.connect("flood"), node.scheduler.writes
    drain(node, [window.try_enter(node.connect("other"), 1)])
    drain(node, tickets := fill(node, flood))
    assert len(tickets) * BATCH == NARROW_UNITS // 2
    node.now += 1
    assert len(fill(node, flood)) * BATCH == NARROW_UNITS


@pytest.mark.parametrize(("apply_s", "sync_s", "writes"), [(0.0001, 0.05, 16), (0.0011, 0, 3), (0.3, 0, 1)])
def test_writes_that_are_slow_to_apply_get_fewer_places_next_to_a_light_caller(apply_s, sync_s, writes):
    node = Node()
    flood, window = node.connect("flood"), node.scheduler.writes
    ticket = window.try_enter(flood, BATCH)
    window.charge(apply_s=apply_s, sync_s=sync_s)
    drain(node, [ticket])
    window.narrow()
    window.has_light_caller = True
    assert len(fill(node, flood)) == writes
    assert not window.wants_batches_divided  # nobody else writes on this node


async def test_flood_gets_no_more_places_than_a_caller_with_64_writes_in_flight():
    node = Node()
    flood, modest, window = node.connect("flood"), node.connect("modest"), node.scheduler.writes
    tickets = fill(node, flood)
    waiting = [asyncio.create_task(window.wait(flood, BATCH)) for _ in range(20)]
    await asyncio.sleep(0)
    assert window.try_enter(modest, 64)
    drain(node, tickets)
    await asyncio.sleep(0)
    assert sum(task.done() for task in waiting) * BATCH == 64
    assert window.wants_batches_divided
