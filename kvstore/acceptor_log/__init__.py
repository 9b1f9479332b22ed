"""The acceptor log: durable, integrity-checked storage for Paxos promises and votes.

Read the module `log` first: it defines the base class `AcceptorLog`.
"""

from kvstore.acceptor_log.errors import StorageError
from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.acceptor_log.sqlite_log import SqliteAcceptorLog
from kvstore.acceptor_log.types import ClusterInfo, Identity, LogStats, RecoveredLog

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
