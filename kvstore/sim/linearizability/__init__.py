"""Linearizability checking for client histories, recorded in the simulator or against real processes.

Record a `History` with a `Recorder` and pass it to `check`. `search` is an independent exhaustive checker for short
histories, used to validate `check`. Both compare responses with `Model`, which shares no code with the store.
"""

from kvstore.sim.linearizability.decided_log import Command, LoggedSlot, Opaque
from kvstore.sim.linearizability.history import Anomaly, Failed, History, Operation, Outcome, Recorder, Unknown, Verdict
from kvstore.sim.linearizability.jsonl import HistoryInvalid, read_history, write_history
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
    "Write",
    "check",
    "prefix_end",
    "read_history",
    "search",
    "write_history",
]
