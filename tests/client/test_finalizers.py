"""The garbage collector runs finalizers on any thread and at any line, and they may use a blocking client."""

import gc
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import count

import pytest
from kvclient import Client, ClientClosed, KvError
from kvclient._connection.bridge import dispatcher, speed, waiter
from kvclient.shared import process

import kvstore
from kvstore.embedded import local_reads
from tests.client.public_calls import TTL_S, USES
from tests.embedded.test_open import nodes_of
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]

BLOCKS = {
    "watch": lambda client: client.watch("a"),
    "mirror": lambda client: client.mirror("a/"),
    "lease": lambda client: client.lease(TTL_S),
    "lock": lambda client: client.lock("a", TTL_S),
    "semaphore": lambda client: client.semaphore("a", 2, TTL_S),
    "reader": lambda client: client.rwlock("a", TTL_S).read(),
    "leader": lambda client: client.election("a", TTL_S).campaign("me"),
    "member": lambda client: client.group("a", TTL_S).join(),
}


def in_time(function: Callable):
    """Call `function` on a thread that can be left behind if it hangs."""
    future = Future()

    def run():
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future.result(WAIT_S)


def on_loop(client, function):
    async def call():
        return function()

    return in_time(lambda: client._run(call()))


def on_lookup_thread(client, function):
    return in_time(lambda: client._run(process.run_in_thread(function)))


def during_fork(client, function):
    def call():
        with client._dispatcher._bridge._fork_lock:
            return function()

    return in_time(call)


@pytest.fixture(params=["remote", "embedded"])
def open_client(request, tmp_path):
    if request.param == "embedded":
        return partial(kvstore.open, tmp_path / "store", timeout=WAIT_S)
    return partial(Client, request.getfixturevalue("kv_cluster").endpoints, timeout=WAIT_S)


@pytest.fixture
def client(open_client):
    client = open_client()
    client.put("k", "v")
    yield client
    in_time(client.close)


def hold(resource):
    with resource:
        yield


def test_every_block_can_end_on_a_thread_that_the_client_needs(client):
    other = client.lock("other", TTL_S)
    other.acquire()
    for run in (on_loop, on_lookup_thread, during_fork):
        for name, create in BLOCKS.items():
            resource = create(client)
            generator = hold(resource)
            next(generator)
            run(client, generator.close)
            if name == "watch":
                assert in_time(resource.next) is None
            elif name != "mirror":
                assert in_time(resource.acquire)
                run(client, resource.release)
            block_until(lambda: client.list_leases() == (other.lease_id,))
        run(client, client.election("a").observe().close)
    assert other.is_held


def test_collected_generator_frees_its_lock(client):
    cycle = [hold(client.lock("a", TTL_S))]
    next(cycle[0])
    cycle.append(cycle)
    references = [cycle]
    del cycle
    on_loop(client, lambda: (references.clear(), gc.collect()))
    assert client.lock("a").acquire(timeout=WAIT_S)


@pytest.mark.filterwarnings("ignore:.*was never awaited or entered")
def test_calls_that_need_an_answer_are_refused_there_and_send_nothing(client):
    revision = client.put("k", "v").revision
    for run in (on_loop, on_lookup_thread, during_fork):
        for use in USES.values():
            with pytest.raises(RuntimeError, match="finalizer"):
                run(client, partial(use, client))
    gc.collect()
    assert client.put("k", "v").revision == revision + 1
    assert not client.list_leases()


def test_thread_of_one_client_can_call_another(client, open_client):
    with open_client() as other:
        assert on_loop(client, lambda: other.incr("n")) == 1


def test_close_there_follows_the_release(client, open_client, monkeypatch):
    monkeypatch.setattr(dispatcher, "INTERRUPTED_WAIT_S", WAIT_S)
    for run in (on_loop, during_fork):
        other = open_client()
        lock = other.lock("a", TTL_S)
        lock.acquire()
        run(other, lambda lock=lock, other=other: (lock.release(), other.close()))
        block_until(lambda: not client.list_leases())
        block_until(other._dispatcher._bridge._loop.is_closed)
        with pytest.raises(ClientClosed):
            other.members()


def test_embedded_node_stops_after_a_close_there(tmp_path):
    client = kvstore.open(tmp_path / "store", timeout=WAIT_S)
    client.put("k", "v")
    on_loop(client, client.close)
    block_until(lambda: not nodes_of(tmp_path / "store"))


def interrupt_at(position: int, call: Callable, finalizer: Callable) -> bool:
    """Make `call`, run `finalizer` before its line number `position`, and return whether it had so many lines."""
    lines = count()
    files = {module.__file__ for module in (dispatcher, speed, waiter, local_reads)}

    def trace(frame, event, _argument):
        if event == "line" and next(lines) == position:
            finalizer()
        return trace if frame.f_code.co_filename in files else None

    sys.settrace(trace)
    call()
    return next(lines) > position


@pytest.mark.long
@pytest.mark.parametrize(("outer", "is_first_call"), [("incr", False), ("members", True)])
@pytest.mark.parametrize("inner", ["incr", "members", "close"])
def test_finalizer_at_every_line_of_a_call(kv_cluster, outer, inner, is_first_call):
    def call(name):
        getattr(client, name)(*(["n"] if name == "incr" else []))

    def finalize():
        with suppress(RuntimeError if is_first_call else ()):  # the client's thread is about to start
            call(inner)

    def call_outer():
        with suppress(KvError if inner == "close" else ()):
            call(outer)

    for position in count():
        client = Client(kv_cluster.endpoints, timeout=WAIT_S)
        if not is_first_call:
            call("incr")
        was_reached = in_time(partial(interrupt_at, position, call_outer, finalize))
        in_time(call_outer)
        in_time(client.close)
        if not was_reached:
            break


@pytest.mark.long
def test_finalizer_at_every_line_of_a_local_read(tmp_path):
    with kvstore.open(tmp_path / "store", timeout=WAIT_S) as client:
        client.put_many({str(number): "v" for number in range(500)})
    client = kvstore.open(tmp_path / "store", timeout=WAIT_S)  # the keys are now in the file

    def read():
        assert client.get(str(position)).value == b"v"

    def finalize():
        read()
        assert client.incr("n") == int(client.get("n").value)

    client.members()
    for position in count():
        if not in_time(partial(interrupt_at, position, read, finalize)):
            break
    client.close()
