"""The acceptor log: durable, integrity-checked storage for Paxos promises and votes. Start with `interface`."""

from kvstore.storage.errors import StorageError
from kvstore.storage.interface import AcceptorLog, ClusterInfo, Identity, LogStats, RecoveredLog
from kvstore.storage.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.storage.sqlite_log import SqliteAcceptorLog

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
