"""A server process frees old reference cycles even though it rarely triggers the garbage collector."""

import subprocess
import sys

from tests.waiting import WAIT_S

SCRIPT = """
import asyncio, gc, weakref
from kvstore.server.memory import tune_gc_and_malloc

class Connection:
    pass

loop = asyncio.new_event_loop()
tune_gc_and_malloc(loop)
for day in (1, 2):
    connection = Connection()
    connection.itself, reference = connection, weakref.ref(connection)
    gc.collect()  # moves it to the oldest generation
    del connection
    # Advance the clock by a day, so that the periodic collection that `tune_gc_and_malloc` scheduled is due.
    loop.time = lambda later=loop.time() + 86_400: later
    loop.run_until_complete(asyncio.sleep(0))
    assert reference() is None
"""


def test_old_reference_cycles_are_collected_periodically() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, timeout=WAIT_S)  # the tuning affects the whole process
