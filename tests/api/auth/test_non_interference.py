"""Permission first, for every call that can be denied.

A denied call changes nothing that others can see, its answer and cost do not depend on data that its sender may not
read, and it is audited.
"""

import asyncio
import itertools
import socket
import struct
import sys
from collections import Counter
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import FrameType

import pytest
import uvloop
from kvproto.etcd.lock_pb2 import LockRequest
from kvproto.etcd.rpc_pb2 import CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest

import kvstore.state
from benchmarks.isolation import inputs
from kvstore.api.auth.audit import AuditLog
from kvstore.api.frontend.admission import identify_caller
from kvstore.callers import Account, Scheduler
from kvstore.callers.memory_limit import MemoryLimit
from kvstore.state.auth.access_control import AccessDenied
from tests.api.auth.denied_calls import DENIED_CASES, KEYS, REWRITE_ALL, STRANGERS, RawClient, is_denial, write_as_node
from tests.api.auth.helpers import secured_node
from tests.callers.every_call import CASES, Case
from tests.state.helpers import entry, get, put, txn
from tests.virtual.cluster import VirtualCluster
from tests.waiting import until

_STATE_PACKAGE = str(Path(kvstore.state.__file__).parent)
_PUT, _TXN, _BACKUP = (
    next(c for c in CASES if c.name.startswith(f"grpc-{name}")) for name in ("KV/Put", "KV/Txn", "Maintenance/Snapshot")
)
RETENTIONS = pytest.mark.parametrize("settings", [{}, {"auto_compaction_retention": "1h"}], ids=["default", "1h"])


def port_of(cluster: VirtualCluster, node_id: int) -> int:
    return int(cluster.endpoint(node_id).rpartition(":")[2])


async def fill(node, value_bytes: int) -> None:
    await write_as_node(node, entry(LeaseGrantRequest(ID=1, TTL=100_000)), entry(put(b"other")))
    for key in KEYS:
        await write_as_node(node, entry(put(key, bytes(value_bytes), lease=1)))


async def put_behind(cluster: VirtualCluster, client: RawClient, calls: list[Awaitable]) -> tuple[list, str]:
    """Have bob put one byte while `calls` are in flight. Return their answers, and his error or an empty string."""
    with cluster.isolated(cluster.leader):  # far too briefly for an election
        answers = asyncio.gather(*calls)
        await asyncio.sleep(0.03)
        own = asyncio.ensure_future(client.call("bob", _PUT._replace(request=put(b"b/1", b"x"))))
        await asyncio.sleep(0.05)
    return await answers, (await own)[1]


async def run_workload(cluster: VirtualCluster, senders: tuple[str, ...]) -> list[object]:
    """Return what others can see while bob writes, root does maintenance, and `senders` make all denied calls."""
    node = cluster.node(leader := cluster.leader)
    client, store = RawClient(port_of(cluster, leader)), node.store
    await client.set_up(node)
    await fill(node, 100_000)
    await write_as_node(node, entry(put(b"other", bytes(100_000))))
    states: list[object] = []
    errors: list[str] = []

    def observe() -> None:
        leases = [lease.id for lease in store.leases.all()]
        state = store.revision, store.compacted_revision, store.alarms.all(), leases, store.auth.revision
        if state not in states[-1:]:
            states.append(state)

    async def run(cases: list[Case]) -> None:
        for case in cases:
            _, status = await put_behind(cluster, client, [client.call(user, case) for user in senders])
            errors.append(status)

    observe()
    stop_observing = node.add_apply_listener(observe)
    for case in DENIED_CASES:
        await asyncio.gather(*(client.call(user, case) for user in senders))
    asking_for_room = [case for case in DENIED_CASES if "rewrite" in case.name or "large" in case.name]
    await run(asking_for_room)
    async with client.started("root", _BACKUP) as backup:
        await backup.readexactly(100_000)
        await run(asking_for_room)
    assert (store.compacted_revision, store.alarms.all()) == (0, [])
    await write_as_node(node, entry(CompactionRequest(revision=5)))
    await run(asking_for_room)
    stop_observing()
    changes = [store.range(get(b"\0", b"\0", keys_only=True, revision=r)).kvs[:] for r in (5, 30, store.revision)]
    return [*states, errors, changes, node.configuration().voters, cluster.leader == leader]


@pytest.mark.long
@RETENTIONS
async def test_others_see_no_trace_of_denied_calls_near_a_quota(tmp_path, settings):
    seen = []
    for senders in ((), ("reader", *STRANGERS)):
        async with VirtualCluster(tmp_path / str(len(senders)), quota_backend_bytes=3_500_000, **settings) as cluster:
            seen.append(await run_workload(cluster, senders))
    assert seen[0] == seen[1]


@contextmanager
def measuring_cost() -> Iterator[Counter[str]]:
    """Count the calls within the state machine, by function, and the most memory that any connection is charged."""
    cost: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(_STATE_PACKAGE):
            cost[frame.f_code.co_qualname] += 1
        elif event == "return" and frame.f_code is Account.hold.__code__:
            cost["memory"] = max(cost["memory"], frame.f_locals["self"].held_bytes)

    sys.setprofile(count)
    try:
        yield cost
    finally:
        sys.setprofile(None)


async def observations_of_strangers(secrets: list) -> dict[tuple[str, str], object]:
    async with secured_node() as node:
        client, seen = RawClient(node.port), {}
        await client.set_up(node)
        await write_as_node(node, entry(LeaseGrantRequest(ID=1, TTL=60)), entry(put(b"other")))
        await write_as_node(node, entry(txn(success=[txn(success=secrets[n::10]) for n in range(10)])))
        node.store._budget.work = 0  # what is left of that work would decide when the next write pauses
        for case in DENIED_CASES:
            if "large" in case.name:
                continue  # how a large request arrives is up to the kernel
            for user in STRANGERS:
                with measuring_cost() as cost:
                    answer = await client.call(user, case)
                    await until(lambda: not node.frontend.scheduler.held_bytes)
                seen[user, case.name] = answer, cost
        return seen


@pytest.mark.long
@pytest.mark.parametrize("is_memory_short", [False, True], ids=["ample memory", "short memory"])
async def test_answer_and_cost_of_a_denied_call_do_not_depend_on_forbidden_data(monkeypatch, is_memory_short):
    def measure_and_find_pressure(memory: MemoryLimit, measure=MemoryLimit.measure) -> None:
        measure(memory)
        memory.is_under_pressure = True

    # All work takes no time, so that no slice ends early.
    monkeypatch.setattr("kvstore.api.frontend.listener.Scheduler", partial(Scheduler, clock=float))
    if is_memory_short:
        monkeypatch.setattr(MemoryLimit, "measure", measure_and_find_pressure)
        monkeypatch.setattr(Account, "can_build_large_response", lambda _: False)
    little = [put(KEYS[1], b"guess", lease=1)]
    much = [put(key, bytes(100_000), lease=1) for key in KEYS] + [put(b"q/%d" % n, lease=1) for n in range(1000)]

    first, second = [await observations_of_strangers(secrets) for secrets in (little, much)]

    for call, observation in first.items():
        (answer, cost), (other_answer, other_cost) = observation, second[call]
        assert (answer, cost - other_cost, other_cost - cost) == (other_answer, {}, {}), call
    reached = {case.method.path for case in DENIED_CASES if is_denial(first.get(("nobody", case.name)))}
    assert reached == {case.method.path for case in DENIED_CASES}


@pytest.mark.slow
async def test_denied_call_is_audited_although_its_client_hangs_up(monkeypatch):
    events = []
    monkeypatch.setattr(AuditLog, "record", lambda _log, event, *_, **__: events.append(event))
    async with secured_node() as node:
        client = RawClient(node.port)
        await client.set_up(node)
        await fill(node, 1)
        client.tokens["forger"] += "000000"  # it claims to be newer than the node's state
        for case in DENIED_CASES:
            for user in ("nobody", "forger", ""):
                if is_denial(await client.call(user, case)):
                    await until(lambda: not node.frontend.scheduler.held_bytes)
                    events.clear()
                    node.lose_quorum()
                    async with client.started(user, case):
                        await node.has_blocked_calls.wait()
                    await until(lambda: not node.blocked_calls)
                    node.regain_quorum()
                    # Each put of a batch is denied, unless the token is bad, which ends the stream before it is read.
                    denials = 2 if "put-batch" in case.name and user == "nobody" else 1
                    assert events == ["denied"] * denials, (user, case.name)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("Put", put(b"key")),
        ("Txn", txn(success=[put(b"key")])),
        ("LeaseRevoke", LeaseRevokeRequest(ID=1)),
        ("Lock", LockRequest(name=b"key", lease=1)),
    ],
    ids=["put", "txn", "revoke", "lock"],
)
async def test_failed_check_is_audited_wherever_the_call_is_then_cancelled(monkeypatch, name, message):
    events, denials = [], []
    monkeypatch.setattr(AuditLog, "record", lambda _log, event, *_, **__: events.append(event))
    async with secured_node() as node:
        await write_as_node(node, entry(LeaseGrantRequest(ID=1, TTL=60)), entry(put(b"key", lease=1)))
        authorize = node.store.authorize_in_steps

        def authorize_and_note_denial(*arguments):
            try:
                yield from authorize(*arguments)
            except AccessDenied as error:
                denials.append(error)
                raise

        monkeypatch.setattr(node.store, "authorize_in_steps", authorize_and_note_denial)
        monkeypatch.setattr(Account, "is_slice_over", lambda _: True)  # the call pauses wherever it can
        for passes in itertools.count():
            events.clear()
            denials.clear()
            call = asyncio.create_task(node.methods[name].handler(message, node.context("nobody")))
            for _ in range(passes):
                await asyncio.sleep(0)
            was_running = call.cancel()
            await asyncio.gather(call, return_exceptions=True)
            assert events == (["denied"] if denials else []), f"cancelled after {passes} passes of the loop"
            if not was_running:
                break
        assert denials


@pytest.mark.slow
async def test_call_that_arrives_with_its_reset_is_not_checked_run_or_answered(monkeypatch):
    events = []
    monkeypatch.setattr(AuditLog, "record", lambda _log, event, *_, **__: events.append(event))
    monkeypatch.setattr("kvstore.api.frontend.listener.Scheduler", partial(Scheduler, clock=float))  # no slice ends
    async with secured_node() as node:
        client = RawClient(node.port)
        await client.set_up(node)
        events.clear()

        async def observe(user: str, case: Case | None) -> object:
            with measuring_cost() as cost:
                stream_ids = await client.call_and_reset(user, case)
                await until(lambda: not node.frontend.scheduler.held_bytes)
            del cost["memory"]
            return stream_ids, cost

        await until(lambda: not node.frontend.scheduler.held_bytes)
        without_a_call = await observe("", None)
        for case in DENIED_CASES:
            if case.protocol == "grpc" and "large" not in case.name:
                for user in ("nobody", "forger", "root"):
                    assert (await observe(user, case), events) == (without_a_call, []), (user, case.name)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_call_on_a_connection_that_was_reset_in_the_backlog_is_audited_with_its_address(monkeypatch, new_loop):
    audited = []
    monkeypatch.setattr(AuditLog, "record", lambda *_, address, **__: audited.append(address))
    # No slice ends. Otherwise the node may notice the reset first, and drop the call before it is checked.
    monkeypatch.setattr("kvstore.api.frontend.listener.Scheduler", partial(Scheduler, clock=float))

    async def run() -> None:
        async with secured_node() as node:
            # This blocks the event loop, so the node accepts the connection only after the reset.
            with socket.create_connection(("127.0.0.1", node.port)) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sock.sendall(inputs.post("/v3/kv/put", b'{"key":"eA=="}', [("Authorization", node.tokens["nobody"])]))
                _, port = sock.getsockname()
            await until(lambda: audited)
            assert audited == [f"127.0.0.1:{port}"]

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())


@pytest.mark.parametrize(("peername", "address"), [(None, "unknown:0"), ("", "local:0"), (("::1", 7, 0, 0), "::1:7")])
def test_only_a_caller_on_a_unix_socket_is_local(peername, address):
    assert identify_caller(asyncio.BaseTransport({"peername": peername})).address == address


@pytest.mark.slow
@RETENTIONS
async def test_small_denied_transaction_neither_compacts_nor_raises_nospace(tmp_path, settings):
    async with VirtualCluster(tmp_path, quota_backend_bytes=32 << 20, **settings) as cluster:
        node, client = cluster.node(cluster.leader), RawClient(port_of(cluster, cluster.leader))
        await client.set_up(node)
        await fill(node, 1 << 20)
        await asyncio.sleep(5)  # the nodes finish writing it
        (denied,), status = await put_behind(
            cluster, client, [client.call("nobody", _TXN._replace(request=REWRITE_ALL))]
        )
        assert is_denial(denied)
        assert (status, node.store.compacted_revision, node.store.alarms.all()) == ("", 0, [])
