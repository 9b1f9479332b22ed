"""Name lookups that are slow, hang or fail."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from queue import SimpleQueue

import pytest

from kvstore.net import resolver
from kvstore.net.resolver import Resolver


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleQueue]:
    """Each lookup of `slow` waits for an item of this queue. `healthy` resolves at once, and other names hang."""
    answers, has_ended = SimpleQueue(), threading.Event()

    def look_up(host: str) -> list[str]:
        if host not in ("slow", "healthy"):
            has_ended.wait()
        if isinstance(answer := answers.get() if host == "slow" else ["10.0.0.9"], Exception):
            raise answer
        return answer

    monkeypatch.setattr(resolver, "look_up", look_up)
    yield answers
    has_ended.set()


async def test_hanging_names_delay_no_other(answers: SimpleQueue) -> None:
    names = Resolver()
    hanging = [asyncio.create_task(names.resolve(f"lost{number}")) for number in range(40)]
    await asyncio.sleep(0.1)
    assert await names.resolve("healthy") == ["10.0.0.9"]
    assert not any(task.done() for task in hanging)


async def test_lookup_outlives_its_caller_and_its_result_outlives_the_name_server(answers: SimpleQueue) -> None:
    names = Resolver()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(names.resolve("slow"), 8)
    answers.put(["10.0.0.1"])
    await asyncio.sleep(1)
    assert await names.resolve("slow") == ["10.0.0.1"]  # while a second lookup hangs
    answers.put(socket.gaierror(socket.EAI_AGAIN, "no answer"))
    assert await names.resolve("slow") == ["10.0.0.1"]
    answers.put(["10.0.0.2"])
    assert await names.resolve("slow") == ["10.0.0.2"]
    answers.put(socket.gaierror(socket.EAI_NONAME, "no such name"))
    with pytest.raises(socket.gaierror):
        await names.resolve("slow")
