"""Isolation between callers: each is charged the time and memory that it costs, and they take turns at the event loop.

A *caller* is a user or, where there is no user, a host. Every connection has an `Account`, and the accounts form a
tree:

    node ─┬─ user alice ──────────────────── connections
          ├─ host 10.0.0.7 ───────────────── connections    (while authentication is off)
          └─ anonymous pool of a port ── host ── connections    (before login)

**Time.** Whatever a connection causes runs in *slices*: one piece of its input, or one step of one of its tasks. The
slices of all callers together get a *round* of a few milliseconds, after which the loop is left to consensus, peers and
probes. When slices are waiting, the next one comes from the branch of the tree that has used the least time, at every
level. Opening more connections thus gains a caller nothing, and a caller that is alone gets every round.

**Memory.** What a connection makes the node hold counts against its account, its caller and the node's limit. A caller
that holds most of the limit has new calls refused. At the limit, the heaviest caller loses its heaviest connection.
`MemoryGauge` measures the process, and lowers the limit by whatever the accounts have missed.

**Writes** cost most of their time after they have entered the log, where they can no longer be reordered. `WriteWindow`
therefore makes them wait outside it.
"""

from kvstore.callers.accounts import MEMORY_BYTES_MAX, UNMETERED, Account, CallerUsage, Group, Holding, Scheduler
from kvstore.callers.memory import ProcessMemory
from kvstore.callers.write_window import SMALL_BATCH_REQUESTS, Ticket, write_units

__all__ = [
    "MEMORY_BYTES_MAX",
    "SMALL_BATCH_REQUESTS",
    "UNMETERED",
    "Account",
    "CallerUsage",
    "Group",
    "Holding",
    "ProcessMemory",
    "Scheduler",
    "Ticket",
    "write_units",
]
