"""Scenarios that need a process of their own. `python programs.py NAME ENDPOINT` runs one and is silent if it passes.

`kvclient` is imported inside the functions, because the order of imports is part of some scenarios.
"""

import asyncio
import gc
import logging
import multiprocessing
import os
import socket
import sys
import threading
import time
import warnings
from contextlib import suppress

WAIT_S = 60
SCENARIOS = []


def scenario(function):
    SCENARIOS.append(function.__name__)
    return function


def connect(kind="Client", **options):
    import kvclient

    return getattr(kvclient, kind)(sys.argv[2], timeout=WAIT_S, **options)


def in_child(function, method="fork") -> None:
    process = multiprocessing.get_context(method).Process(target=function, daemon=True)
    process.start()
    process.join(WAIT_S)
    assert process.exitcode == 0


def put_with_new_client() -> None:
    with connect() as client:
        client.put("a", "1")


def tcp_connections() -> set:
    import psutil

    return {connection.laddr for connection in psutil.Process().net_connections("tcp")}


@scenario
def new_client_after_fork_and_spawn():
    put_with_new_client()
    for method in ("fork", "spawn"):
        in_child(put_with_new_client, method)
    assert connect().get("a").version == 3


@scenario
def inherited_client_has_its_own_session():
    """Servers deduplicate writes by session id and sequence number, so processes sharing an id would lose writes."""

    def child():
        assert not tcp_connections(), "the child keeps the parent's connection alive"
        client.put("a", "child")
        if not os.fork():
            client.put("a", "grandchild")
            os._exit(0)
        assert os.wait()[1] == 0
        client.close()
        gc.collect()

    client = connect()
    client.put("a", "parent")
    before = tcp_connections()
    in_child(child)
    client.put("a", "parent")
    assert client.get("a").version == 4
    assert tcp_connections() == before, "the child disturbed the parent's connection"


@scenario
def inherited_lock_names_the_process_that_acquires_it():
    def acquire():
        with lock:
            assert f" pid {os.getpid()} ".encode() in client.get(lock.key).value

    client = connect()
    lock = client.lock("door")
    acquire()
    in_child(acquire)


@scenario
def async_client_after_fork():
    async def put_and_close(client):
        async with client:
            await client.put("a", "1")

    async def fork_while_open():
        await shared.put("a", "1")
        before = tcp_connections()
        in_child(lambda: asyncio.run(put_and_close(connect("AsyncClient"))))
        in_child(lambda: asyncio.run(put_and_close(shared)))
        await shared.put("a", "1")
        assert tcp_connections() == before

    asyncio.run(put_and_close(connect("AsyncClient")))
    in_child(lambda: asyncio.run(put_and_close(connect("AsyncClient"))))
    shared = connect("AsyncClient")
    asyncio.run(fork_while_open())
    assert asyncio.run(shared.get("a")).version == 6, "the client outlives its first event loop"


@scenario
def child_does_not_release_the_lock():
    client = connect()
    with client.lock("door", ttl=WAIT_S) as lock:
        if os.fork():
            assert os.wait()[1] == 0
            assert lock.is_held
            assert client.get(lock.key)
        else:  # the child leaves the `with` block and exits normally
            assert not lock.is_held
            assert lock.wait_until_lost()


@scenario
def child_contends_for_the_parents_lock():
    def child():
        assert lock.locked()
        assert not lock.is_held
        assert not lock.acquire(blocking=False)

    client = connect()
    with client.lock("door", ttl=WAIT_S) as lock:
        in_child(child)
        assert client.get(lock.key)


@scenario
def child_does_not_renew_the_lock():
    client = connect()
    lock = client.lock("door", ttl=8)
    lock.acquire()
    parent_token = lock.fencing_token
    if os.fork():
        os._exit(0)
    assert lock.acquire(timeout=WAIT_S)
    assert lock.fencing_token > parent_token
    lock.release()


@scenario
def inherited_watch_continues_in_both_processes():
    def read_all():
        assert [watch.next(timeout=WAIT_S).value for _ in range(4)] == [b"1", b"2", b"3", b"4"]
        watch.close()

    client = connect()
    with client.watch("a") as watch:
        for number in range(5):
            client.put("a", str(number))
        assert next(watch).value == b"0"
        in_child(read_all)
        read_all()


@scenario
def inherited_mirror_is_updated_in_both_processes():
    """A mirror is a local copy of the keys under a prefix, which a watch keeps up to date."""

    def child():
        client.put("c/k", "from the child")
        while "k" not in mirror:  # not `wait_for`, because a plain read must be enough to resume the updates
            time.sleep(0.01)

    client = connect()
    with client.mirror("c/") as mirror:
        in_child(child)
        assert mirror.wait_for(client.get("c/k").mod_revision)
        assert mirror["k"] == b"from the child"


@scenario
def first_reads_of_an_inherited_mirror_are_current():
    from concurrent.futures import ThreadPoolExecutor

    from kvclient.recipes import informer

    def child():
        revision = client.put("c/k", str(os.getpid())).revision
        client.maintenance.compact(revision)
        with ThreadPoolExecutor(4) as pool:
            assert set(pool.map(mirror.get, "kkkk")) == {b"%d" % os.getpid()}
        assert mirror.error is None

    informer._SHORTEST_TIMEOUT_S = WAIT_S  # a busy machine is not an outage
    client = connect()
    with client.mirror("c/") as mirror:
        in_child(child)


@scenario
def fork_while_other_threads_make_calls():
    def work():
        while not done.is_set():
            revisions.append(client.put("threads", "1").revision)
            put_with_new_client()

    client, done, revisions = connect(), threading.Event(), []
    threads = [threading.Thread(target=work, daemon=True) for _ in range(3)]
    for thread in threads:
        thread.start()
    for _ in range(20):
        in_child(lambda: (client.put("children", "1"), client.members()))
    done.set()
    for thread in threads:
        thread.join()
    assert (client.get("children").version, client.get("threads").version) == (20, len(revisions))


def patch_for_gevent(**patches) -> None:
    from gevent import monkey

    warnings.simplefilter("ignore", monkey.MonkeyPatchWarning)  # asyncio has imported ssl
    monkey.patch_all(**patches)


def check_cooperative(client) -> None:
    """Check that calls block only their own greenlet, and that forks and timeouts work under gevent."""
    import gevent
    import kvclient

    with client.watch("signal") as watch:
        killed = gevent.spawn(next, watch)
        gevent.sleep(0)
        killed.kill()
        reader = gevent.spawn(next, watch)
        gevent.sleep(0)
        client.put("signal", "1")  # reached only if the reader yields
        assert reader.get().value == b"1"
    gevent.joinall([gevent.spawn(client.put, "a", "1") for _ in range(100)], raise_error=True)
    in_child(lambda: client.put("a", "1"))
    assert client.get("a").version == 101
    assert asyncio._get_running_loop() is None, "a running loop is visible, so Django would refuse database queries"
    with socket.create_server(("127.0.0.1", 0)) as silent, suppress(kvclient.Unavailable):
        kvclient.Client(f"https://localhost:{silent.getsockname()[1]}", timeout=0.2).put("a", "1")
        raise AssertionError("the call did not time out")
    client.close()


@scenario
def gevent_patched_before_import():
    patch_for_gevent()
    check_cooperative(connect())


@scenario
def gevent_patched_after_first_use():
    client = connect()
    client.get("a")
    patch_for_gevent()
    check_cooperative(client)


@scenario
def gevent_log_handler_that_uses_the_network_leaks_nothing():
    patch_for_gevent()
    from kvclient.shared.background_log import background_log

    class NetworkHandler(logging.Handler):
        def emit(self, record):
            host, _, port = sys.argv[2].rpartition(":")
            socket.create_connection((host, int(port)), timeout=WAIT_S).close()
            handled.append(record)

    handled, descriptor_counts = [], []
    logging.root.addHandler(NetworkHandler())
    for _ in range(20):
        background_log.warn(logging.root, "a warning")
        background_log.flush()
        descriptor_counts.append(len(os.listdir("/dev/fd")))
    assert len(handled) == 20
    assert descriptor_counts[-1] == descriptor_counts[0], descriptor_counts


def check_calls_during_a_slow_fork(**patches) -> None:
    """Check that other greenlets wait for a fork whose hook yields, as loguru's does, but the hook itself does not."""
    # Registered before the import, the hook runs once the client's thread is paused.
    os.register_at_fork(before=lambda: hook())  # noqa: PLW0108  # it is defined below
    patch_for_gevent(**patches)
    import gevent.event
    import gevent.subprocess

    client = connect()
    lock = client.lock("door")
    lock.acquire()
    other = connect()
    other.put("a", "1")
    calls = [lambda: client.get("a"), lambda: client.incr("n"), client.members, lock.release, other.close]
    in_hook, refused, may_fork = [], [], gevent.event.Event()

    def hook() -> None:
        in_hook.append(gevent.getcurrent())
        may_fork.wait()
        try:
            client.put("from a finalizer", "1")
        except RuntimeError:
            refused.append(gevent.getcurrent())

    forks = [gevent.spawn(gevent.subprocess.check_call, ["true"]) for _ in range(2)]
    while not in_hook:  # the second fork may wait in the hook of `logging`
        gevent.idle()
    callers = [gevent.spawn(call) for call in calls]
    gevent.idle()
    assert not any(caller.ready() for caller in callers)
    may_fork.set()
    assert len(gevent.joinall(forks + callers, timeout=WAIT_S, raise_error=True)) == len(forks + callers)
    assert set(refused) == set(forks)
    assert [kv.key for kv in client.scan("")] == [b"a", b"n"]


@scenario
def gevent_calls_wait_for_the_fork_of_another_greenlet():
    check_calls_during_a_slow_fork()


@scenario
def gevent_calls_wait_for_a_fork_with_unpatched_threads():
    check_calls_during_a_slow_fork(thread=False)


@scenario
def exit_with_everything_open():
    class CallsWhenFinalized:
        def __del__(self, suppress=suppress):  # globals may already be cleared at interpreter shutdown
            with suppress(Exception):
                self.client.get("a")

    client = connect()
    client.lock("door").acquire()
    threading.Thread(target=next, args=(client.watch("a").__enter__(),), daemon=True).start()
    # `sys` is among the last modules to be cleared, so this object makes its call very late in the shutdown.
    sys.finalized_last = CallsWhenFinalized()
    sys.finalized_last.client = client


@scenario
def beside_grpcio():
    import grpc

    with grpc.insecure_channel(sys.argv[2]) as channel:
        for _ in range(2):
            assert channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", timeout=WAIT_S)
            put_with_new_client()


@scenario
def without_posix_or_grpcio():
    import select
    import selectors
    import signal

    # A module that is None in `sys.modules` cannot be imported.
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "grpc", "pwd", "resource", "termios", "uvloop"]))
    del os.fork, os.register_at_fork, select.poll, selectors.PollSelector, signal.pthread_sigmask, time.clock_gettime
    for name in [name for name in vars(time) if name.startswith("CLOCK_")]:
        delattr(time, name)
    with connect() as client, client.lock("door") as lock:
        assert lock.is_held


def measure_memory():
    """Print by how many bytes and objects the process grows during `sys.argv[3]` calls, after a warm-up."""
    import psutil

    async def work(rounds):
        for _ in range(rounds):  # 1,000 calls each
            await asyncio.gather(*(client.get("a") for _ in range(890)), *(client.put("a", "1") for _ in range(100)))
            for _ in range(8):
                blocking.get("a")
            blocking.members()
            with blocking.watch("a"):
                pass
        gc.collect()
        return psutil.Process().memory_info().rss, len(gc.get_objects())

    async def main():
        before, after = await work(10), await work(int(sys.argv[3]) // 1000)
        print(after[0] - before[0], after[1] - before[1])

    client, blocking = connect("AsyncClient"), connect()
    asyncio.run(main())


if __name__ == "__main__":
    warnings.filterwarnings("ignore", ".*use of fork", DeprecationWarning)  # Python 3.12 warns if other threads exist
    globals()[sys.argv[1]]()
