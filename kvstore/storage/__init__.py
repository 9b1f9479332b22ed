"""The acceptor log: durable, integrity-checked storage for Paxos promises and votes.

Read the module `log` first: it defines the base class `AcceptorLog`.
"""

from kvstore.storage.errors import StorageError
from kvstore.storage.log import AcceptorLog
from kvstore.storage.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.storage.sqlite_log import SqliteAcceptorLog
from kvstore.storage.types import ClusterInfo, Identity, LogStats, RecoveredLog

__all__ = [
    "AcceptorLog",
    "ClusterInfo",
    "Identity",
    "LogStats",
    "MemoryAcceptorLog",
    "MemoryDisk",
    "RecoveredLog",
    "SqliteAcceptorLog",
    "StorageError",
]
