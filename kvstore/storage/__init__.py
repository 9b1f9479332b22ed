"""The acceptor log on disk: what a node may not forget, and the proof that it did not. Start at ``port``."""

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
