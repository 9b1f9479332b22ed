"""A loose alarm on the calls of Python functions that a request costs, summed over three nodes.

The budgets are about half as much again as the counts. They are meant to catch a new layer or a lost batch, never a
helper function: do not inline code to meet them.

Unlike a request's CPU time, this count does not change on a busy machine. Run with `-s` to see the calls by package
and function.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from types import CodeType, FrameType

import pytest
from kvproto.etcd.rpc_pb2 import Compare

import kvstore
from benchmarks.load.channel import Channel
from kvstore.callers import Scheduler
from kvstore.server.server import Server
from tests.state.helpers import get, put, txn
from tests.virtual.cluster import VirtualCluster

_PRODUCT = f"{Path(kvstore.__file__).parent}/"
# In production, the event loop and the clocks are written in C.
_NATIVE = ("asyncio/base_events.py", "asyncio/selector_events.py", "asyncio/events.py", "virtual/clock.py")
_REQUESTS = {
    "Put": lambda key: put(key, bytes(256)),
    "Range": lambda _key: get(b"key"),
    "Txn": lambda key: txn(
        compare=[Compare(key=key, target=Compare.MOD, mod_revision=0)],
        success=[put(key, bytes(2048))],
        failure=[get(key)],
    ),
}


@pytest.fixture(autouse=True)
def _undisturbed_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the nodes no message filter, as in production, and measure all work as instant, so that no turn ends."""
    monkeypatch.setattr("time.perf_counter", float)
    monkeypatch.setattr("kvstore.server.startup.client_port.Scheduler", partial(Scheduler, clock=float))
    monkeypatch.setattr("tests.virtual.servers.Server", lambda config, rng, **_: Server(config, rng=rng))


@contextmanager
def counting_calls() -> Iterator[Counter[tuple[str, str]]]:
    """Count the calls of the product's functions and of those that they call, by product file and function name."""
    codes: Counter[tuple[CodeType, CodeType]] = Counter()
    calls: Counter[tuple[str, str]] = Counter()

    def count(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_back is not None:
            codes[frame.f_code, frame.f_back.f_code] += 1

    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)
    for (callee, caller), number in codes.items():
        file = next((code.co_filename for code in (callee, caller) if code.co_filename.startswith(_PRODUCT)), None)
        if file is not None and not callee.co_filename.endswith(_NATIVE):
            calls[file.removeprefix(_PRODUCT), callee.co_qualname] += number


def describe(calls: Counter[tuple[str, str]], requests: int) -> str:
    packages: Counter[str] = Counter()
    files: dict[str, list[str]] = {}
    for (file, function), number in calls.most_common():
        packages[file.partition("/")[0]] += number
        if number >= requests / 4:
            files.setdefault(file, []).append(f"{function.rpartition('.')[2]} {number / requests:.1f}")
    totals = ", ".join(f"{package} {number / requests:.0f}" for package, number in packages.most_common())
    lines = [f"  {file}: {', '.join(functions)}" for file, functions in sorted(files.items())]
    return "\n".join([f"\n{calls.total() / requests:.0f} calls per request: {totals}", *lines])


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "connections", "budget"),
    [("Put", 1, 1700), ("Range", 1, 700), ("Txn", 1, 1800), ("Put", 384, 120)],
)
async def test_request_stays_within_its_budget(virtual_cluster: VirtualCluster, method, connections, budget):
    loop, requests = asyncio.get_running_loop(), 0

    async def call(channel: Channel, times: int) -> None:
        nonlocal requests
        for _ in range(times):
            requests += 1
            await channel.call(f"KV/{method}", _REQUESTS[method](b"key/%d" % requests))

    with ExitStack() as stack:
        channels = []
        for number in range(max(3, connections)):
            host, _, port = virtual_cluster.endpoint(1 + number % 3).rpartition(":")
            channels.append(stack.enter_context(closing((await loop.create_connection(Channel, host, int(port)))[1])))
        for _ in range(2):  # opens the sessions, and fills the tables of header compression
            await asyncio.gather(*(channel.call("KV/Put", put(b"key", bytes(256))) for channel in channels))
        await asyncio.sleep(1)  # the nodes finish the work that follows a start
        with counting_calls() as calls:
            if connections == 1:
                for channel in channels:  # the nodes take turns
                    await call(channel, 40)
            else:
                await asyncio.gather(*(call(channel, 3) for channel in channels))

    print(describe(calls, requests))
    assert calls.total() / requests <= budget
