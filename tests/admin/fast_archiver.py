"""An archiver process with short intervals. It prints each new Unix time up to which the archive is complete.

Usage: fast_archiver.py URL ENDPOINT...
"""

import sys
import time
from threading import Event, Thread

from kvclient import Client, KvError

from kvstore.admin.archiver import Archiver
from kvstore.admin.errors import AdminError
from kvstore.admin.urls import Location


def report(archiver: Archiver) -> None:
    reported_s = 0.0
    while True:
        if archiver.restorable_time_s > reported_s:
            print(reported_s := archiver.restorable_time_s, flush=True)
        time.sleep(0.02)


if __name__ == "__main__":
    with Client(sys.argv[2:]) as client:
        archiver = Archiver(client, Location(sys.argv[1]), interval_s=0.2, base_interval_s=2, takeover_s=0)
        Thread(target=report, args=(archiver,), daemon=True).start()
        while True:
            try:
                archiver.run(Event())
            except (KvError, AdminError) as error:  # a service manager would restart it too
                print(error, file=sys.stderr)
