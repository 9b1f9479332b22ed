"""Threads that wait for answers pass one after the other, and none of them can hold up the rest."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import Client

from tests.client.servers import WAIT_S
from tests.client.session.stream_servers import stream_server


def test_thread_blocking_after_its_call_does_not_stall_wakeups(close_later):
    with stream_server() as server, ThreadPoolExecutor(8) as pool:
        client = Client(server.endpoint, timeout=WAIT_S)
        barrier = threading.Barrier(8)

        def work(thread: int) -> None:
            for number in range(20):
                client.put(f"{thread}/{number}", "1")
                barrier.wait(WAIT_S)

        list(pool.map(work, range(8)))
        assert server.store.applied == 160
        assert len(server.batches) < 160 / 2, "concurrent calls must share batches"
        close_later(client)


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
    print(interrupts > 0, client.get_prefix("", count_only=True).count >= 600)
"""


@pytest.mark.slow
def test_interrupting_main_thread_does_not_stall_wakeups():
    with stream_server() as server:
        assert run_python(REPEATED_INTERRUPT_SCRIPT, server.endpoint) == "True True\n"
