"""A command with a process for each combination of leaving its parent and resisting SIGTERM. It ends with its input.

All of them share one `flock` on the file in the first argument, which is therefore free once the last has ended.
"""

import fcntl
import os
import signal
import sys
from itertools import product


def become_orphan() -> None:
    if os.fork():
        os._exit(0)


def become_daemon() -> None:
    os.setsid()
    become_orphan()


def fork_successor(*_: object) -> None:
    if not os.fork():
        os.setsid()


ESCAPES = (lambda: None, os.setpgrp, os.setsid, become_orphan, become_daemon)
REACTIONS = (signal.SIG_DFL, signal.SIG_IGN, fork_successor)

if __name__ == "__main__":
    fcntl.flock(os.open(sys.argv[1], os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
    all_ready, ready = os.pipe()
    for escape, reaction in product(ESCAPES, REACTIONS):
        if not os.fork():
            escape()
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, reaction)
            os.closerange(0, 3)
            os.close(ready)
            while True:
                signal.pause()
    os.close(ready)
    os.read(all_ready, 1)
    print("started", flush=True)
    sys.stdin.read()
    sys.exit(7)
