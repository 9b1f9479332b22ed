"""Was it linearizable? Histories of clients, a linear-time checker, and a search for short histories that must agree.

``history`` says what an operation is, ``jsonl`` how histories are kept in files, ``linear_checker`` what is checked;
all judge by ``model``, which shares nothing with the store. Nothing here knows where a history comes from.
"""

from kvstore.sim.linearizability.decided_log import Command, LoggedSlot, Opaque
from kvstore.sim.linearizability.history import (
    Anomaly,
    Failed,
    History,
    Operation,
    Outcome,
    Recorder,
    Unknown,
    Verdict,
    Violation,
)
from kvstore.sim.linearizability.jsonl import (
    HistoryInvalid,
    HistoryWriter,
    read_history,
    read_operations,
    write_history,
)
from kvstore.sim.linearizability.linear_checker import check
from kvstore.sim.linearizability.model import (
    Action,
    CompareAndSwap,
    Delete,
    EndLease,
    KeyValue,
    Model,
    Put,
    Range,
    Response,
    Write,
    prefix_end,
)
from kvstore.sim.linearizability.search_checker import search

__all__ = [
    "Action",
    "Anomaly",
    "Command",
    "CompareAndSwap",
    "Delete",
    "EndLease",
    "Failed",
    "History",
    "HistoryInvalid",
    "HistoryWriter",
    "KeyValue",
    "LoggedSlot",
    "Model",
    "Opaque",
    "Operation",
    "Outcome",
    "Put",
    "Range",
    "Recorder",
    "Response",
    "Unknown",
    "Verdict",
    "Violation",
    "Write",
    "check",
    "prefix_end",
    "read_history",
    "read_operations",
    "search",
    "write_history",
]
