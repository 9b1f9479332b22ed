"""Isolation between callers. Each is charged for its time and memory, so that a flood cannot starve the others.

A *caller* is a user or, where there is no user, a host. Every connection has an `Account`, and the accounts form a
tree:

    node ─┬─ user alice ──────────────────── connections
          ├─ host 10.0.0.7 ───────────────── connections    (while authentication is off)
          └─ anonymous pool of a port ── host ── connections    (before login)

**Time.** All work for a connection runs in *slices*. A slice handles one piece of input, or runs one step of a task.
Slices run immediately until together they have occupied the event loop for a whole *turn* (25 to 50 ms). Then comes a
*pause*, in which the node does consensus work and serves its peers. During the pause, a connection runs only if it has
used less than its fair share of time. The node does not read from the other connections until the next turn. At every
level of the tree, the next turn starts with the branch that has used the least time. So a caller gains nothing by
opening more connections, and a caller that is alone gets every turn.

Slices and turns are time that is measured by the clock, whereas the other measures of a request's cost (points, work
units and write units) are counts or estimates. The table in "How the cost of a request is measured", in
`docs/internals/architecture.md`, compares all four.

**Memory.** The memory that the node holds for a connection counts against the connection's account and the node's
limit. Near the limit, work that needs more memory waits. `thresholds.py` lists the level at which each kind of work
starts to wait. While any work waits, the node closes connections that hold more than their share of memory and make no
progress. `MemoryGauge` measures the real size of the process. If the process has grown by more than the accounts have
declared, the limit is lowered by the difference.

**Writes.** A write takes most of its time after it has entered the log, where it can no longer be reordered.
`WriteWindow` therefore makes writes wait before they enter the log. It counts *write units*, which estimate the size of
a write that has not run yet.

`accounts.py` is what connections use. It builds on `tree.py` (fair queueing), `turns.py` (turns and pauses), `tasks.py`
(the steps of a task as slices) and `memory_limit.py`.
"""

from kvstore.callers.accounts import (
    TASK_BYTES,
    UNMETERED,
    Account,
    CallerUsage,
    Reservation,
    Scheduler,
)
from kvstore.callers.memory import ProcessMemory
from kvstore.callers.memory_limit import MEMORY_BYTES_MAX
from kvstore.callers.tasks import drop_tracebacks
from kvstore.callers.tree import Leaf, ParentAccount
from kvstore.callers.write_window import BYTES_PER_WRITE_UNIT, WINDOW_UNITS, Ticket, write_units

__all__ = [
    "BYTES_PER_WRITE_UNIT",
    "MEMORY_BYTES_MAX",
    "TASK_BYTES",
    "UNMETERED",
    "WINDOW_UNITS",
    "Account",
    "CallerUsage",
    "Leaf",
    "ParentAccount",
    "ProcessMemory",
    "Reservation",
    "Scheduler",
    "Ticket",
    "drop_tracebacks",
    "write_units",
]
