"""The queue of pending writes: order, batch limits and cancellation. One item can hold several client requests."""

from typing import NamedTuple

import pytest

from kvstore.replica.write_queue import RequestQueue


class Item(NamedTuple):
    name: str
    request_count: int = 1
    size_bytes: int = 10


def names(items: list[Item]) -> str:
    return "".join(item.name for item in items)


def take(queue: RequestQueue[Item], *, requests_max: int = 99, bytes_max: int = 999, at_least_one: bool = False) -> str:
    return names(queue.take(requests_max=requests_max, bytes_max=bytes_max, at_least_one=at_least_one))


def test_fifo_order() -> None:
    queue: RequestQueue[Item] = RequestQueue()
    queue.add([Item("a"), Item("b")])
    queue.add([Item("c")])
    assert take(queue, requests_max=2) == "ab"
    assert take(queue) == "c"
    assert take(queue) == ""
    assert queue.request_count == 0


@pytest.mark.parametrize(
    ("requests_max", "bytes_max", "at_least_one", "expected"),
    [
        (6, 60, False, "abc"),
        (5, 60, False, "ab"),
        (6, 59, False, "ab"),
        (3, 30, False, "ab"),
        (2, 60, False, "a"),
        (0, 60, False, ""),
        (0, 60, True, "a"),
        (6, 0, False, ""),
        (6, 0, True, "a"),
    ],
)
def test_take_respects_both_limits(requests_max: int, bytes_max: int, at_least_one: bool, expected: str) -> None:
    items = [
        Item("a", request_count=1, size_bytes=10),
        Item("b", request_count=2, size_bytes=20),
        Item("c", request_count=3, size_bytes=30),
    ]
    queue: RequestQueue[Item] = RequestQueue()
    queue.add(items)
    assert take(queue, requests_max=requests_max, bytes_max=bytes_max, at_least_one=at_least_one) == expected
    assert queue.request_count == sum(item.request_count for item in items[len(expected) :])
    assert expected + names(queue.take_all()) == "abc"
    assert queue.request_count == 0


def test_put_back_inserts_at_head_in_order() -> None:
    queue: RequestQueue[Item] = RequestQueue()
    queue.add([Item("a", request_count=4), Item("b"), Item("c")])
    sent = queue.take(requests_max=5, bytes_max=999, at_least_one=True)
    queue.put_back(sent)
    assert queue.request_count == 6
    assert take(queue) == "abc"


def test_take_skips_cancelled_items() -> None:
    cancelled: set[str] = set()
    queue: RequestQueue[Item] = RequestQueue(lambda item: item.name in cancelled)
    queue.add([Item("a", request_count=50), Item("b"), Item("c", request_count=50), Item("d")])
    cancelled |= {"a", "c"}
    assert take(queue, requests_max=2) == "bd"
    assert queue.request_count == 0


def test_purge_removes_cancelled_items() -> None:
    cancelled: set[str] = set()
    queue: RequestQueue[Item] = RequestQueue(lambda item: item.name in cancelled)
    queue.add([Item("a"), Item("b", request_count=7), Item("c")])
    cancelled.add("b")
    assert queue.request_count == 9
    queue.purge_cancelled()
    assert queue.request_count == 2
    assert names(queue.take_all()) == "ac"
