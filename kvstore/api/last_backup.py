"""The time of the last backup, as `kv-admin backup` or the archiver reports it once the backup is in its storage.

Each node keeps the time in a file of its own. A key in the store would make every backup a write, which raises the
revision, wakes watchers and fails when the quota is used up.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from kvcommon.partial_files import PartialFile
from kvproto.backups_pb2 import BackupRecordRequest, BackupRecordResponse
from kvproto.status import Code
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.acceptor_log.directory import sync_directory
from kvstore.api.backend import Backend
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.system import platform
from kvstore.system.threads import run_in_own_thread


class LastBackup(Collector):
    """The handler of `Backups/BackupRecord`, and the metric that it sets.

    Args:
        file: Keeps the time across restarts. With None, the time is kept only in memory.
        created_at_ms: When the cluster was created. Until the first backup, the alert counts from that time.
    """

    def __init__(self, backend: Backend, file: Path | None = None, *, created_at_ms: int = 0) -> None:
        self._created_s = created_at_ms // 1000 or None
        self._backend = backend
        self._file = file
        self._saving = asyncio.Lock()
        self._time_s: int | None = None
        if file is not None:
            with suppress(OSError, ValueError):  # a lost metric must not keep a node from starting
                self._time_s = int(file.read_bytes())

    async def record(self, request: BackupRecordRequest, _context: Context) -> BackupRecordResponse:
        """Record that a backup has just been stored.

        Raises:
            ApiError: If the backup is from another cluster, or the time cannot be saved.
        """
        if request.cluster_id != self._backend.header_fields().cluster_id:
            raise ApiError(Code.FAILED_PRECONDITION, f"the backup is from another cluster, {request.cluster_id:016x}")
        async with self._saving:
            self._time_s = int(time.time())
            if self._file is not None:
                try:
                    await run_in_own_thread(_save, self._file, self._time_s)
                except OSError as error:
                    raise ApiError(Code.RESOURCE_EXHAUSTED, f"cannot write {self._file}: {error.strerror}") from error
        return BackupRecordResponse()

    def collect(self) -> Iterator[Metric]:
        """Yield the times. The time of the last backup has no sample before the first backup."""
        description = "Unix time at which kv-admin backup or archive last stored a backup of this cluster."
        yield GaugeMetricFamily("kvstore_last_backup_timestamp_seconds", description, value=self._time_s)
        description = "Unix time at which this cluster was created or restored."
        yield GaugeMetricFamily("kvstore_cluster_created_timestamp_seconds", description, value=self._created_s)


def _save(file: Path, time_s: int) -> None:
    with PartialFile(file) as part:
        part.file.write(b"%d\n" % time_s)
        part.file.flush()
        platform.fsync(part.file.fileno())
        part.publish()
    sync_directory(file.parent)
