"""Whatever a client calls, and whenever it gives up, the node charges it for the memory and then frees that.

The nodes here share their process, so they do not measure it: the limit rests on what the accounts were told.
"""

import asyncio
import gc
import itertools
import math
import socket
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager, nullcontext
from pathlib import Path
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType

import pytest
from google.protobuf.message import Message
from kvproto.etcd.election_pb2 import CampaignRequest
from kvproto.etcd.rpc_pb2 import Compare

from benchmarks.isolation.inputs import GZIP
from kvstore.callers import Account
from kvstore.callers.thresholds import OVERCOMMIT
from kvstore.callers.tree import TURN_S
from kvstore.net.listener import CONNECTION_BYTES
from kvstore.server.memory import process_memory
from kvstore.state.limits.state_limits import SMALL_COMMAND_BYTES
from tests.callers.every_call import CASES, CHEAP_HASHER, OPEN_WINDOWS, RESET_FIRST_CALL, USER, Case, Node, send
from tests.e2e.measured_server import memory_bytes
from tests.kernel import require_peak_memory_reset
from tests.state.helpers import put, txn
from tests.virtual.cluster import VirtualCluster

MB = 1 << 20
LIMIT = 16 * MB
# Beyond the limit come its margins, the node's own caches, and what the allocator keeps.
GROWTH_MAX = 5 * LIMIT // 2
CONNECTIONS = 24
STREAMS = 64
LARGE_BYTES = 128 << 10
JUST_LARGE_BYTES = SMALL_COMMAND_BYTES + 4096
TIMEOUT_MS = 50
GENERATORS = (GeneratorType, AsyncGeneratorType, CoroutineType)

Condition = Callable[[Node], AbstractAsyncContextManager[object]]
End = Callable[[Node, socket.socket], Awaitable[None]]

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1, max_client_memory_bytes=LIMIT)]

# Starting a node takes longer than most cases, so those of one protocol and service share a test.
GROUPS: dict[str, list[Case]] = {}
for one in CASES:
    GROUPS.setdefault(one.name.partition("/")[0], []).append(one)
every_call = pytest.mark.parametrize("cases", GROUPS.values(), ids=GROUPS)


@pytest.fixture(autouse=True)
def cheap_password_hashes(monkeypatch) -> None:
    monkeypatch.setattr("kvstore.api.auth.passwords._HASHER", CHEAP_HASHER)


@asynccontextmanager
async def busy(node: Node) -> AsyncIterator[None]:
    """Let every slice use up a turn, so that each step of a call is queued, and long work stops wherever it can."""
    node.clock_step_s = 2 * TURN_S
    yield
    node.clock_step_s = 0


@asynccontextmanager
async def full(node: Node) -> AsyncIterator[None]:
    """Let another connection of the user hold all the memory, so that whatever is large waits."""
    neighbour = node.scheduler.open(node.scheduler.pool("another port"), "host")
    neighbour.log_in(USER)
    neighbour.hold(2 * LIMIT)
    yield
    neighbour.close()


@asynccontextmanager
async def stalled(node: Node) -> AsyncIterator[None]:
    """Keep back the results of reads and writes, as a leader that is cut off would."""
    results: list = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.node, "deliver_to_clients", results.extend)
        yield
    node.node.deliver_to_clients(results)


@contextmanager
def cyclic_garbage() -> Iterator[Counter[str]]:
    """Afterwards, name the frames, errors, messages and objects of the node that only the collector could free."""
    found: Counter[str] = Counter()
    gc.collect()
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield found
        # The collector breaks a cycle through a suspended generator by closing that, and then reports nothing.
        suspended = {weakref.ref(item): item.__qualname__ for item in gc.get_objects() if type(item) in GENERATORS}
        gc.collect()
        found.update(name for reference, name in suspended.items() if reference() is None)
        for item in gc.garbage:
            if type(item).__module__.startswith("kvclient"):
                continue  # the first collection can close an earlier test's client, whose thread ends a little later
            if isinstance(item, FrameType):
                found[f"frame of {item.f_code.co_qualname}"] += 1
            elif isinstance(item, BaseException | Message | asyncio.Task) or type(item).__module__.startswith("kv"):
                found[type(item).__qualname__] += 1
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


async def hang_up(_node: Node, connection: socket.socket) -> None:
    connection.close()


async def cancel(_node: Node, connection: socket.socket) -> None:
    await send(connection, RESET_FIRST_CALL)


async def time_out(_node: Node, _connection: socket.socket) -> None:
    await asyncio.sleep(2 * TIMEOUT_MS / 1000)


async def lose_login(node: Node, connection: socket.socket) -> None:
    await node.revoke_login()
    await node.wait_until_idle()
    connection.close()


async def interrupt(node: Node, case: Case, condition: Condition, end: End, *, slices: float = math.inf) -> bool:
    """Make the call, and `end` it after that many slices. Return whether it had ended or was waiting by then."""
    data = await node.encode(case, headers=[("grpc-timeout", f"{TIMEOUT_MS}m")] if end is time_out else [])
    with node.connect() as connection:
        await node.wait_until_idle()
        async with condition(node):
            await send(connection, data)
            was_idle = await node.wait_until_idle(or_slices=node.slices + slices)
            await end(node, connection)
            await node.wait_until_idle()
        await node.wait_until_idle()
        if end is cancel:  # closing the connection would release whatever the call had left
            assert node.scheduler.held_bytes <= CONNECTION_BYTES, f"{case.name} after {slices} slices"
    return was_idle


async def interrupt_in_every_way(node: Node, case: Case) -> None:
    ends = [hang_up] if case.protocol == "json" else [hang_up, cancel]
    await node.fill(JUST_LARGE_BYTES)
    for count, end in enumerate(itertools.cycle(ends), start=1):
        # After each of the first slices, and then ever more rarely, because later ones repeat a loop.
        if await interrupt(node, case, busy, end, slices=count + (count // 10) ** 6):
            break
    await node.fill(JUST_LARGE_BYTES)
    await interrupt(node, case, full, ends[-1])
    await interrupt(node, case, stalled, ends[-1])
    if case.protocol != "json":
        await interrupt(node, case, stalled, time_out)
    if case.method.handler is None or case.method.name in ("Lock", "Campaign"):  # it waits for others
        await interrupt(node, case, nullcontext, lose_login)
        await node.fill(JUST_LARGE_BYTES)
    await node.empty()  # so that many calls fail
    await interrupt(node, case, stalled, hang_up)
    await interrupt(node, case, nullcontext, hang_up)
    await node.wait_until_idle()


@pytest.mark.long
@every_call
async def test_cancelled_call_leaves_no_garbage_and_no_charge(virtual_cluster: VirtualCluster, cases: list[Case]):
    node, garbage = Node(virtual_cluster), {}
    for case in cases:
        with cyclic_garbage() as found:
            await interrupt_in_every_way(node, case)
        assert node.scheduler.held_bytes == 0, case.name
        if found:
            garbage[case.name] = dict(found)
    assert garbage == {}


def reset_peak() -> int:
    """Return the resident memory, without what is free, and measure the peak from here."""
    require_peak_memory_reset()
    process_memory(lambda: 0).release()
    Path("/proc/self/clear_refs").write_text("5")
    return memory_bytes("VmRSS")


async def peak_growth(node: Node, case: Case, *, connections: int, calls: int = 32) -> int:
    """Make a call many times without reading, and return by how many bytes the process has grown at its peak."""
    if case.protocol == "json":  # which serves one call at a time
        connections, calls = max(1, connections * calls // 8), 1
    floods = [await node.encode(case, calls) for _ in range(connections if case.protocol == "session" else 1)]
    before = reset_peak()
    with ExitStack() as sockets:
        for data in itertools.islice(itertools.cycle(floods), connections):
            await send(sockets.enter_context(node.connect()), data)
        await node.wait_until_idle()
        if case.method.stream_handler is not None:
            await node.change_values(4)
            await node.wait_until_idle()
    await node.wait_until_idle()
    return memory_bytes("VmHWM") - before


@pytest.mark.long
@every_call
async def test_unread_responses_stay_within_the_limit(virtual_cluster: VirtualCluster, cases: list[Case]):
    node, growth = Node(virtual_cluster), {}
    for case in cases:
        await node.fill(LARGE_BYTES)
        if await peak_growth(node, case, connections=1) < GROWTH_MAX / CONNECTIONS:
            continue  # all connections together could not reach the bound either
        await node.fill(LARGE_BYTES)
        # The last call that is admitted comes on top. A node that measures its process keeps headroom for it.
        last_call_bytes = await peak_growth(node, case, connections=1, calls=1)
        await node.fill(LARGE_BYTES)
        growth[case.name] = await peak_growth(node, case, connections=CONNECTIONS) - last_call_bytes
    assert {name: size // MB for name, size in growth.items() if size > GROWTH_MAX} == {}


@pytest.mark.long
async def test_responses_that_wait_for_their_turn_leave_room_for_their_copies(
    virtual_cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch
):
    """Sending copies a response. A busy node applies further writes before it sends, and must not admit too many."""
    node, held = Node(virtual_cluster), [0]
    case = next(case for case in CASES if case.name == "session-KV/Txn-request_range-prefix-repeated")
    hold = Account.hold

    def hold_and_record(account: Account, size: int) -> None:
        hold(account, size)
        held.append(node.scheduler.held_bytes)

    monkeypatch.setattr(Account, "hold", hold_and_record)
    await node.fill(LARGE_BYTES)
    await peak_growth(node, case, connections=1, calls=1)
    one_call_bytes = max(held)
    for step_s in (0.0001, 0.0003, 0.001, 0.003):  # machines of any speed
        await node.fill(LARGE_BYTES)
        node.clock_step_s = step_s
        await peak_growth(node, case, connections=CONNECTIONS)
    assert max(held) <= OVERCOMMIT * LIMIT + one_call_bytes


async def uncharged_bytes(node: Node, case: Case, *, streams: int) -> int | None:
    """Open streams and read all their responses. Return what the node then keeps uncharged, or None if they end."""
    loop = asyncio.get_running_loop()
    await node.fill(LARGE_BYTES)
    data, buffer = await node.encode(case, streams), bytearray(MB)
    before = reset_peak()
    with node.connect(will_read=True) as connection:
        loop.add_reader(connection, connection.recv_into, buffer)
        await send(connection, data + OPEN_WINDOWS)
        await node.wait_until_idle()
        await node.change_values(1)
        await node.wait_until_idle()
        loop.remove_reader(connection)
        size = reset_peak() - before - node.scheduler.held_bytes if node.frontend.streams else None
    await node.wait_until_idle()
    return size


@pytest.mark.long
async def test_streams_keep_nothing_uncharged_once_their_responses_are_read(virtual_cluster: VirtualCluster):
    node, uncharged = Node(virtual_cluster), {}
    for case in [case for case in CASES if case.protocol == "grpc" and case.method.handler is None]:
        if await uncharged_bytes(node, case, streams=1) is not None:
            uncharged[case.name] = await uncharged_bytes(node, case, streams=STREAMS)
    assert len(uncharged) > 2
    assert {name: size // MB for name, size in uncharged.items() if size > STREAMS * LARGE_BYTES * 3 / 4} == {}


LARGE_REQUESTS = {
    "grpc-KV/Txn": txn(success=[*[txn(success=[txn(compare=[Compare(key=b"k")] * 64)] * 24)] * 25, put(b"k")]),
    "grpc-Election/Campaign": CampaignRequest(name=b"election", lease=1, value=bytes(MB)),
}


@pytest.mark.long
@pytest.mark.parametrize("name", LARGE_REQUESTS)
async def test_waves_of_abandoned_calls_do_not_pile_up(virtual_cluster: VirtualCluster, name: str):
    node = Node(virtual_cluster)
    await node.fill(JUST_LARGE_BYTES)
    case = next(case for case in CASES if case.name.startswith(name))._replace(request=LARGE_REQUESTS[name])
    data, before = await node.encode(case, 40, headers=GZIP), reset_peak()
    with cyclic_garbage():  # which keeps the collector from running
        async with stalled(node):
            for _ in range(25):
                with node.connect() as connection:
                    await send(connection, data)
                    await node.wait_until_idle()
                await node.wait_until_idle()
        # A fresh allocator levels off at up to 60 MB. Waves that piled up would take the limit 25 times.
        assert memory_bytes("VmHWM") - before < 2 * GROWTH_MAX
