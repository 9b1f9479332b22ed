"""Isolation between callers: each is charged the time and memory that it costs, and a flood gets what the others leave.

A *caller* is a user or, where there is no user, a host. Every connection has an `Account`, and the accounts form a
tree:

    node ─┬─ user alice ──────────────────── connections
          ├─ host 10.0.0.7 ───────────────── connections    (while authentication is off)
          └─ anonymous pool of a port ── host ── connections    (before login)

**Time.** Whatever a connection causes runs in *slices*: one piece of its input, or one step of one of its tasks. Slices
run as they come until they have kept the loop for a whole *turn*. Then comes a *pause* for consensus and peers, in
which only those connections run that have used less than their fair share. The others are not read from until the next
turn, which starts with the branch of the tree that has used the least time, at every level. Opening more connections
thus gains a caller nothing, and a caller that is alone gets every turn.

**Memory.** What a connection makes the node hold counts against its account and the node's limit. At the limit,
whatever would take more waits, in the order that `thresholds` lists. While somebody waits, connections that hold memory
and make no progress are closed. `MemoryGauge` measures the process, and growth that no account has declared is taken
off the limit.

**Writes** cost most of their time after they have entered the log, where they can no longer be reordered. `WriteWindow`
therefore makes them wait outside it.
"""

from kvstore.callers.accounts import (
    MEMORY_BYTES_MAX,
    TASK_BYTES,
    UNMETERED,
    Account,
    CallerUsage,
    Group,
    Reservation,
    Scheduler,
    drop_tracebacks,
)
from kvstore.callers.memory import ProcessMemory
from kvstore.callers.write_window import WINDOW_UNITS, Ticket, write_units

__all__ = [
    "MEMORY_BYTES_MAX",
    "TASK_BYTES",
    "UNMETERED",
    "WINDOW_UNITS",
    "Account",
    "CallerUsage",
    "Group",
    "ProcessMemory",
    "Reservation",
    "Scheduler",
    "Ticket",
    "drop_tracebacks",
    "write_units",
]
