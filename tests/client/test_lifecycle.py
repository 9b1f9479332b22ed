"""Sharing a client between threads and tasks, and its behaviour on close, cancellation, signals and exit.

By default a client sends its calls in batches on one gRPC stream. `stream_server` is a fake node that serves only that
stream. The `server` fixture is the real API on a fake replica, and runs on the event loop of the `loop` fixture.
"""

import asyncio
import inspect
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import AsyncClient, Client, ClientClosed, KvError, UnknownOutcome
from kvclient.types import AsyncChanges, AsyncMirror, AsyncNamespace

from tests.api.frontend.helpers import serve
from tests.client.clients import BlockingProxy
from tests.client.connection.session.stream_servers import ignore_batch, stream_server
from tests.client.public_calls import USES
from tests.client.servers import Hang, scripted_server, unused_endpoint
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until, until


@pytest.mark.slow
def test_threads_share_a_client(server, connect):
    client = connect(server.endpoint, timeout=WAIT_S)
    barrier = threading.Barrier(16)

    def work(thread: int) -> None:
        barrier.wait(WAIT_S)
        for number in range(10):
            client.put(f"{thread}/{number}", str(number))
            assert client.get(f"{thread}/{number}").value == b"%d" % number

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(work, range(16)))
    assert (server.proposed_writes, client.get("", prefix=True, count_only=True).count) == (160, 160)
    assert len(getattr(client, "_inner", client)._connections._pool.channels) == 1


@pytest.mark.slow
def test_concurrent_compare_and_swap_loses_no_increment(server, connect):
    client = connect(server.endpoint, timeout=WAIT_S)
    client.put("n", "0")

    def increment(_: int) -> None:
        while True:
            value = client.get("n").value
            if client.compare_and_swap("n", value, str(int(value) + 1)):
                return

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(20)))
    assert client.get("n").value == b"20"


def test_close_fails_calls_in_other_threads(server):
    server.lose_quorum()  # calls now block in the replica
    client = Client(server.endpoint, timeout=WAIT_S * 10)
    with ThreadPoolExecutor() as pool:
        operations = (lambda: client.get("a"), lambda: client.put("a", "1"), client.members)
        get, put, members = (pool.submit(operation) for operation in operations)
        block_until(lambda: server.replica.blocked_calls == 3)
        client.close()
        assert type(get.exception(WAIT_S)) is ClientClosed
        assert type(put.exception(WAIT_S)) is UnknownOutcome
        assert type(members.exception(WAIT_S)) is ClientClosed


def test_close_fails_pending_status():
    with scripted_server(Hang()) as stalled, ThreadPoolExecutor() as pool:
        client = Client(stalled.endpoint, timeout=WAIT_S * 10)
        future = pool.submit(client.status)
        assert stalled.call_arrived.wait(WAIT_S)
        client.close()
        (status,) = future.result(WAIT_S)
        assert type(status.error) is ClientClosed


def test_close_racing_with_calls_raises_only_client_closed(server):
    for _ in range(10):
        client = Client(server.endpoint, exactly_once=False, timeout=WAIT_S)  # makes one unary RPC per call
        barrier = threading.Barrier(5)

        def work(client=client, barrier=barrier) -> str:
            barrier.wait(WAIT_S)
            try:
                while True:
                    client.status()
                    client.get("a")
            except KvError as error:
                return type(error).__name__

        with ThreadPoolExecutor(4) as pool:
            outcomes = [pool.submit(work) for _ in range(4)]
            barrier.wait(WAIT_S)
            client.close()
            assert {outcome.result(WAIT_S) for outcome in outcomes} == {"ClientClosed"}


async def test_tasks_share_a_client():
    async with serve() as server, AsyncClient(server.endpoint, timeout=WAIT_S) as client:
        await asyncio.gather(*(client.put(f"{number:03}", str(number)) for number in range(200)))
        assert len((await client.get("", prefix=True)).kvs) == 200
        assert len(client._connections._pool.channels) == 1

    assert sum(len(entry.put_batch.keys) or 1 for entry in server.replica.proposed) == 200


def test_cancellation_reaches_the_server_and_client_stays_usable(server, loop):

    async def scenario() -> None:
        async with AsyncClient(server.endpoint, timeout=WAIT_S * 10) as client:
            for operation in (client.get("a"), client.put("a", "1")):
                task = asyncio.create_task(operation)
                await server.replica.has_blocked_calls.wait()
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
                assert task.cancelled()
                await server.replica.has_no_blocked_calls.wait()
            server.replica.regain_quorum()
            assert (await client.put("b", "2")).revision > 1

    server.lose_quorum()
    loop.run(scenario())


async def test_cancellation_during_backoff():
    with unused_endpoint() as unreachable:
        async with AsyncClient(unreachable, timeout=WAIT_S * 10) as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.2):
                    await client.get("a")


def test_async_close_fails_calls_without_cancelling_their_tasks(server, loop):

    async def scenario() -> None:
        client = AsyncClient(server.endpoint, timeout=WAIT_S * 10)
        get, put, status = map(asyncio.create_task, (client.get("a"), client.put("a", "1"), client.status()))
        await status
        await until(lambda: server.replica.blocked_calls == 2)
        await client.close()
        outcomes = await asyncio.gather(get, put, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [ClientClosed, UnknownOutcome]

    server.lose_quorum()
    loop.run(scenario())


def test_cancellation_takes_precedence_over_close(server, loop):
    async def scenario() -> None:
        client = AsyncClient(server.endpoint, timeout=WAIT_S * 10)
        task = asyncio.create_task(client.get("a"))
        await server.replica.has_blocked_calls.wait()
        task.cancel()
        await client.close()
        with pytest.raises(asyncio.CancelledError):
            await task

    server.lose_quorum()
    loop.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [True, False])
def test_calls_from_a_loop_for_each_request_are_applied_or_refused(exactly_once):
    """Flask runs its async views this way."""

    def request(number: int) -> bool:
        try:
            asyncio.run(shared.put(f"request/{number}", ""))
        except RuntimeError as error:
            assert "nothing was sent" in str(error)  # noqa: PT017
            return False
        return True

    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        shared = AsyncClient(cluster.endpoints, timeout=WAIT_S, exactly_once=exactly_once)
        with ThreadPoolExecutor(8) as pool:
            outcomes = list(pool.map(request, range(200)))
        assert request(200), "the client is free once the loops have closed"
        asyncio.run(shared.close())
        applied = {int(kv.key) for kv in client.namespace("request/").scan("")}
    assert applied == {200} | {number for number, succeeded in enumerate(outcomes) if succeeded}


def run_python(program: str, *arguments: str) -> str:
    """Run `program` in a subprocess, check that it exits cleanly, and return its output."""
    command = [sys.executable, "-W", "error", "-c", program, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""
    return result.stdout


@pytest.mark.slow
def test_server_client_and_aetcd_import_together():
    """Protobuf has one descriptor pool per process, in which aetcd, another etcd client, registers etcd's messages."""
    for order in ("kvstore, kvclient, aetcd", "aetcd, kvclient, kvstore"):
        program = f"""
import {order}
import kvproto.etcd.rpc_pb2, kvproto.paxos_pb2
import kvstore.api, kvstore.api.frontend
from aetcd.rpc import PutRequest
theirs, ours = PutRequest(key=b"a", value=b"1"), kvproto.etcd.rpc_pb2.PutRequest(key=b"a", value=b"1")
assert theirs.SerializeToString() == ours.SerializeToString()
assert type(theirs) is not type(ours)
"""
        run_python(program)


@pytest.mark.slow
def test_client_does_not_import_the_server():
    run_python("import sys, kvcli.program; assert not [m for m in sys.modules if m.startswith('kvstore')]")


BOTH_CLIENTS_SCRIPT = """
import asyncio, sys, threading, kvclient

async def scenario():
    with kvclient.Client(sys.argv[1], timeout=60) as blocking:
        thread = threading.Thread(target=lambda: [blocking.put("a", "1") for _ in range(200)])
        thread.start()
        async with kvclient.AsyncClient(sys.argv[1]) as client:
            while thread.is_alive():
                await client.put("b", "2")

asyncio.run(scenario())
"""


@pytest.mark.slow
def test_sync_and_async_clients_coexist_without_log_noise(server):
    assert run_python(BOTH_CLIENTS_SCRIPT, server.endpoint) == ""


# The test replaces CALL with a client call that never gets a response.
INTERRUPT_SCRIPT = """
import signal, sys, kvclient, threading
with kvclient.Client(sys.argv[1], timeout=100) as client:
    interrupt = lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    threading.Timer(0.5, interrupt).start()
    try:
        CALL
    except KeyboardInterrupt:
        print(len(client.status()))
"""


@pytest.mark.long
@pytest.mark.parametrize("call", ["client.put('a', '1')", "client.get('a')", "client.get('', prefix=True)"])
def test_client_is_usable_after_keyboard_interrupt(server, call):
    server.lose_quorum()
    with stream_server(on_batch=ignore_batch) as stalled:
        for endpoint in (server.endpoint, stalled.endpoint):
            assert run_python(INTERRUPT_SCRIPT.replace("CALL", call), endpoint) == "1\n"


SIGTERM_SCRIPT = """
import os, signal, sys, kvclient
with kvclient.Client(sys.argv[1], timeout=60) as client:
    client.put("a", "1")
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    os.kill(os.getpid(), signal.SIGTERM)
    print(signal.sigwait([signal.SIGTERM]).name)
"""


@pytest.mark.slow
def test_background_threads_block_signals(server):
    assert run_python(SIGTERM_SCRIPT, server.endpoint) == "SIGTERM\n"


THREAD_SIGNAL_SCRIPT = """
import signal, sys, kvclient, threading
with kvclient.Client(sys.argv[1], timeout=60) as client:
    threading.Timer(0.5, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGINT)).start()
    try:
        next(client.watch("a"))
    except KeyboardInterrupt:
        print("interrupted")
"""


@pytest.mark.slow
def test_signal_delivered_to_another_thread_still_interrupts(server):
    assert run_python(THREAD_SIGNAL_SCRIPT, server.endpoint) == "interrupted\n"


UNCLOSED_CLIENT_SCRIPTS = {
    "sync": "client = kvclient.Client(sys.argv[1], timeout=60); print(client.put('a', '1').revision)",
    "sync, garbage-collected": "print(kvclient.Client(sys.argv[1], timeout=60).put('a', '1').revision)",
    "async": """
async def scenario():
    global client
    client = kvclient.AsyncClient(sys.argv[1])
    print((await client.put('a', '1')).revision)
asyncio.run(scenario())
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", UNCLOSED_CLIENT_SCRIPTS)
def test_process_exits_with_an_unclosed_client(server, program):
    assert run_python("import asyncio, sys, kvclient\n" + UNCLOSED_CLIENT_SCRIPTS[program], server.endpoint) == "2\n"


def test_garbage_collection_closes_the_client(server):
    client = Client(server.endpoint, timeout=WAIT_S)
    client.put("a", "1")
    background_loop = client._dispatcher._bridge._loop  # on which the blocking client does its I/O
    del client
    block_until(background_loop.is_closed)


def test_thread_blocking_after_its_call_does_not_stall_wakeups():
    """Threads whose responses arrive together wake one another, so each must wake the next before it returns."""
    with stream_server() as server, ThreadPoolExecutor(8) as pool, Client(server.endpoint, timeout=WAIT_S) as client:
        barrier = threading.Barrier(8)

        def work(thread: int) -> None:
            for number in range(20):
                client.put(f"{thread}/{number}", "1")
                barrier.wait(WAIT_S)

        list(pool.map(work, range(8)))
        assert server.store.applied_writes == 160
        assert len(server.batches) < 160 / 2, "concurrent calls must share batches"


REPEATED_INTERRUPT_SCRIPT = """
import signal, sys, threading, kvclient

def interrupt(*_):
    raise KeyboardInterrupt

def work(thread):
    for number in range(150):
        client.put(f"{thread}/{number}", "1")

with kvclient.Client(sys.argv[1], timeout=100) as client:
    threads = [threading.Thread(target=work, args=(thread,)) for thread in range(4)]
    for thread in threads:
        thread.start()
    interrupts = 0
    signal.signal(signal.SIGALRM, interrupt)
    while any(thread.is_alive() for thread in threads):
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.0007)
            while True:
                client.put("main", "1")
        except KeyboardInterrupt:
            interrupts += 1
        client.put("main", "1")  # otherwise abandoned calls arrive faster than a busy machine can answer them
    print(interrupts > 0, client.get("", prefix=True, count_only=True).count >= 600)
"""


@pytest.mark.slow
def test_interrupting_main_thread_does_not_stall_wakeups():
    """Threads whose responses arrive together wake one another. KeyboardInterrupt must not break that chain."""
    with stream_server() as server:
        assert run_python(REPEATED_INTERRUPT_SCRIPT, server.endpoint) == "True True\n"


class FromTwoLoops(BlockingProxy):
    """Makes each asynchronous call on a new loop, which must be refused, and then on the client's loop."""

    def __getattr__(self, name: str):
        on_own_loop = super().__getattr__(name)
        method = getattr(type(self._client), name, None)
        works_on_any_loop = method in (AsyncChanges.aclose, AsyncNamespace.close, AsyncMirror.wait_for)
        if works_on_any_loop or not inspect.iscoroutinefunction(method):
            return on_own_loop

        def call(*arguments, **options):
            with pytest.raises(RuntimeError, match="nothing was sent"):
                asyncio.run(getattr(self._client, name)(*arguments, **options))
            return on_own_loop(*arguments, **options)

        return call


@pytest.mark.long
def test_every_call_from_another_loop_is_refused_without_an_effect(loop):
    """The uses end as they do on one loop: with the same number of writes, and with nothing held."""
    revisions = []
    for proxy in BlockingProxy, FromTwoLoops:
        with (
            InProcessCluster(nodes=1) as cluster,
            proxy(loop, AsyncClient(cluster.endpoints, timeout=WAIT_S)) as client,
        ):
            BlockingProxy(loop, client._client).get("a")
            for name, use in USES.items():
                use(client)
                revision = client.delete("", prefix=True).revision
                assert not client.list_leases(), name
        revisions.append(revision)
    assert revisions[0] == revisions[1]
