"""The queue of what waits to be proposed or forwarded: its order, its limits, and what nobody waits for any more."""

from typing import NamedTuple

import pytest

from kvstore.replica.writes import RequestQueue


class Item(NamedTuple):
    name: str
    requests: int = 1
    size_bytes: int = 10


def names(items: list[Item]) -> str:
    return "".join(item.name for item in items)


def take(queue: RequestQueue[Item], *, requests_max: int = 99, bytes_max: int = 999, at_least_one: bool = False) -> str:
    return names(queue.take(requests_max=requests_max, bytes_max=bytes_max, at_least_one=at_least_one))


def test_what_came_first_leaves_first() -> None:
    queue: RequestQueue[Item] = RequestQueue()
    queue.add([Item("a"), Item("b")])
    queue.add([Item("c")])
    assert take(queue, requests_max=2) == "ab"
    assert take(queue) == "c"
    assert take(queue) == ""
    assert queue.requests == 0


@pytest.mark.parametrize(
    ("requests_max", "bytes_max", "at_least_one", "taken"),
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
def test_it_gives_out_what_both_limits_allow(requests_max: int, bytes_max: int, at_least_one: bool, taken: str) -> None:
    """Whole items only, and none that is behind one that does not fit. The rest stays, and is counted."""
    items = [Item("a", requests=1, size_bytes=10), Item("b", requests=2, size_bytes=20), Item("c", 3, 30)]
    queue: RequestQueue[Item] = RequestQueue()
    queue.add(items)
    assert take(queue, requests_max=requests_max, bytes_max=bytes_max, at_least_one=at_least_one) == taken
    assert queue.requests == sum(item.requests for item in items[len(taken) :])
    assert taken + names(queue.take_all()) == "abc"
    assert queue.requests == 0


def test_what_is_put_back_leaves_before_all_others_and_in_its_old_order() -> None:
    queue: RequestQueue[Item] = RequestQueue()
    queue.add([Item("a", requests=4), Item("b"), Item("c")])
    sent = queue.take(requests_max=5, bytes_max=999, at_least_one=True)
    queue.put_back(sent)
    assert queue.requests == 6
    assert take(queue) == "abc"


def test_what_is_given_up_never_leaves_and_takes_no_room() -> None:
    given_up: set[str] = set()
    queue: RequestQueue[Item] = RequestQueue(lambda item: item.name in given_up)
    queue.add([Item("a", requests=50), Item("b"), Item("c", requests=50), Item("d")])
    given_up |= {"a", "c"}
    assert take(queue, requests_max=2) == "bd"
    assert queue.requests == 0


def test_what_is_given_up_can_be_swept_out() -> None:
    """It is counted until then."""
    given_up: set[str] = set()
    queue: RequestQueue[Item] = RequestQueue(lambda item: item.name in given_up)
    queue.add([Item("a"), Item("b", requests=7), Item("c")])
    given_up.add("b")
    assert queue.requests == 9
    queue.purge_cancelled()
    assert queue.requests == 2
    assert names(queue.take_all()) == "ac"
