"""Isolation between callers. Each is charged for its time and memory, so that a flood cannot starve the others.

A *caller* is a user or, where there is no user, a host. Every connection has an `Account`, and the accounts form a
tree:

    node ─┬─ user alice ──────────────────── connections
          ├─ host 10.0.0.7 ───────────────── connections    (while authentication is off)
          └─ anonymous pool of a port ── host ── connections    (before login)

**Time.** All work for a connection runs in *slices*. A slice handles one piece of input, or runs one step of a task.
Slices run immediately until together they have occupied the event loop for a whole *turn*. Then comes a *pause* for
consensus and peers. During the pause, a connection runs only if it has used less than its fair share. Other connections
are not read until the next turn. At every level of the tree, that turn starts with the branch that has used the least
time. So a caller gains nothing by opening more connections, and a caller that is alone gets every turn.

**Memory.** The memory that the node holds for a connection counts against the connection's account and the node's
limit. At the limit, work that needs more memory waits, in the order that `thresholds` lists. While any work waits,
connections that hold memory and make no progress are closed. `MemoryGauge` measures the process, and lowers the limit
by any growth that no account has declared.

**Writes** cost most of their time after they have entered the log, where they can no longer be reordered. `WriteWindow`
therefore makes writes wait before they enter the log.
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
