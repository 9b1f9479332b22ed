"""Threads that wait for answers pass one after the other, and none of them can hold up the rest."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import Client

from tests.client.servers import WAIT_S
from tests.client.session.stream_servers import stream_server
from tests.client.test_concurrency import python


def test_a_thread_that_goes_on_with_something_else_holds_up_nobody(closing):
    """All answers come in one message. Whoever has his waits until everybody has."""
    with stream_server() as server, ThreadPoolExecutor(8) as pool:
        client = Client(server.endpoint, timeout=WAIT_S)
        everybody = threading.Barrier(8)

        def work(thread: int) -> None:
            for number in range(20):
                client.put(f"{thread}/{number}", "1")
                everybody.wait(WAIT_S)

        list(pool.map(work, range(8)))
        assert server.store.applied == 160
        assert len(server.batches) < 160 / 2, "they call together, and travel together"
        closing(client)


INTERRUPTED_AGAIN_AND_AGAIN = """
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
    interrupts = answers = 0
    signal.signal(signal.SIGALRM, interrupt)
    while any(thread.is_alive() for thread in threads):
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.0007)
            while True:
                client.put("main", "1")
                answers += 1
        except KeyboardInterrupt:
            interrupts += 1
    print(interrupts > 0, client.get_prefix("", count_only=True).count >= 600)
"""


@pytest.mark.slow
def test_a_main_thread_that_is_interrupted_anywhere_holds_up_nobody():
    """Signals strike wherever they like, between two steps of a call too: the other threads' calls all end well."""
    with stream_server() as server:
        done = python(INTERRUPTED_AGAIN_AND_AGAIN, server.endpoint)
        assert (done.returncode, done.stdout, done.stderr) == (0, "True True\n", "")
