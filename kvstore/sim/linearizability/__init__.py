"""Linearizability checking for client histories, recorded in the simulator or against real processes.

Record a `History` with a `Recorder` and pass it to `check`, which compares the responses with those of `Model`, a
sequential reference model that shares no code with the store.
"""

from kvstore.sim.linearizability.checker import check
from kvstore.sim.linearizability.decided_log import Command, LoggedSlot, NoKeyChange
from kvstore.sim.linearizability.history import Anomaly, Failed, History, Operation, Outcome, Recorder, Unknown, Verdict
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

__all__ = [
    "Action",
    "Anomaly",
    "Command",
    "CompareAndSwap",
    "Delete",
    "EndLease",
    "Failed",
    "History",
    "KeyValue",
    "LoggedSlot",
    "Model",
    "NoKeyChange",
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
]
