"""The archiver: copies a cluster's log and periodic backups into an archive (see `kvstore.admin.archive`).

It polls the log like any client, so the cluster keeps nothing for it. If the slots that it needs were truncated, it
reports a gap, follows the log from the present and takes a new base. Bases are taken in a thread, so that the log is
followed meanwhile.

Only one archiver runs on an archive: a new one takes over if the manifest has stopped changing, and one that finds
another's name in it exits. Two can overlap briefly, which is harmless, because a slot has the same value for both.
"""

import json
import logging
import secrets
import socket
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from threading import Event
from typing import Final

from kvclient import Client, KvError
from kvproto.log_pb2 import LogReadResponse

from kvstore.admin.archive import MANIFEST, File, Manifest, batch_time_ms, list_files
from kvstore.admin.errors import AdminError
from kvstore.admin.urls import Location, StorageUnavailable, temporary_file
from kvstore.snapshot.stream import FrameDecoder, Summary

logger = logging.getLogger(__name__)

_SEGMENT_BYTES: Final = 8 << 20
_BASE_RETRY_S: Final = 5.0
_PRESENT: Final = 2**63  # a slot beyond the log, to ask only for the node's position


class Archiver:
    """Keeps an archive up to date.

    Args:
        interval_s: Time between two segments.
        base_interval_s: Time between two bases.
        keep_s: How far back the archive must be able to restore.
        takeover_s: How long the manifest must stay unchanged before its owner counts as dead.

    Attributes:
        restorable_time_s: Unix time up to which the archive is known to be complete; 0 until it is.
        gap_count: Number of gaps since the start.
    """

    def __init__(
        self,
        client: Client,
        location: Location,
        *,
        interval_s: float = 1.0,
        base_interval_s: float = 6 * 3600,
        keep_s: float = 48 * 3600,
        takeover_s: float = 15.0,
    ) -> None:
        self._client, self._location = client, location
        self._interval_s, self._base_interval_s = interval_s, base_interval_s
        self._keep_s, self._takeover_s = keep_s, takeover_s
        self._name = f"{socket.gethostname()}/{secrets.token_hex(4)}"
        self._manifest = Manifest(0, self._name, 0, 0, 0)
        self._last: File | None = None  # the newest segment or start
        self._base: File | None = None
        self._start = 0  # the slot of the newest start; a base below it cannot be continued
        self._backup: Future[File] | None = None
        self._next_backup_at = 0.0
        self.restorable_time_s = 0.0
        self.gap_count = 0

    def run(self, stop: Event, *, once: bool = False) -> None:
        """Archive until `stop` is set or, with `once`, until the archive is up to date.

        Raises:
            AdminError: If the archive belongs to another cluster or archiver.
            KvError: If the cluster fails at the start, or with `once`. Later failures are retried.
            StorageUnavailable: Likewise, for the archive.
        """
        self._claim(stop)
        backups = ThreadPoolExecutor(1)
        try:
            while not stop.is_set():
                began = time.monotonic()
                try:
                    is_current = self._copy_log()
                    self._renew()
                    has_base = self._maintain_base(backups)
                    if is_current and has_base:
                        self.restorable_time_s = self._manifest.time_ms / 1000
                        if once:
                            return
                except (KvError, StorageUnavailable, OSError) as error:
                    if once:
                        raise
                    logger.warning("will retry: %s", error)
                    is_current = True
                    with suppress(StorageUnavailable):
                        self._renew()
                if is_current:
                    stop.wait(began + self._interval_s - time.monotonic())
        finally:
            backups.shutdown(wait=False)
            with suppress(AdminError):
                self._renew(release=True)

    def _claim(self, stop: Event) -> None:
        cluster_id = self._client.maintenance.read_log(_PRESENT).header.cluster_id
        manifest = Manifest.read(self._location)
        if manifest is not None:
            self._check_cluster(manifest.cluster_id, cluster_id)
            if manifest.owner:
                logger.info("waiting up to %g s to see whether %s still runs", self._takeover_s, manifest.owner)
                deadline = time.monotonic() + self._takeover_s
                while time.monotonic() < deadline:
                    if stop.wait(self._interval_s) or Manifest.read(self._location) != manifest:
                        raise self._in_use(manifest)
        files = list_files(self._location)
        self._last = max((file for file in files if file.kind != "base"), key=lambda file: file.end, default=None)
        self._base = next((file for file in reversed(files) if file.kind == "base"), None)
        self._start = max((file.end for file in files if file.kind == "start"), default=0)
        if manifest is None and self._last is not None:
            self._check_cluster(self._cluster_of(self._last), cluster_id)
        for name in self._location.names():
            if name.endswith(".part") and name.partition(".")[0].replace("-", "").isdigit():  # left by a crash
                self._location.delete(name)
        self._manifest = (manifest or self._manifest)._replace(cluster_id=cluster_id, owner=self._name)
        self._location.write(MANIFEST, json.dumps(self._manifest._asdict()).encode())

    def _cluster_of(self, file: File) -> int:
        content = self._location.read(file.name) or b""
        return LogReadResponse.FromString(content[: -len(file.digest(b""))]).header.cluster_id

    def _check_cluster(self, archived: int, actual: int) -> None:
        if archived != actual:
            raise AdminError(f"{self._location.url} archives cluster {archived:x}, not {actual:x}; use another URL")

    def _in_use(self, manifest: Manifest) -> AdminError:
        return AdminError(f"the archiver {manifest.owner} writes to {self._location.url}; stop it or use another URL")

    def _renew(self, *, release: bool = False) -> None:
        if (stored := Manifest.read(self._location)) is not None and stored.owner != self._name:
            raise self._in_use(stored)
        self._manifest = self._manifest._replace(renewals=self._manifest.renewals + 1)
        manifest = self._manifest._replace(owner="") if release else self._manifest
        self._location.write(MANIFEST, json.dumps(manifest._asdict()).encode())

    def _copy_log(self) -> bool:
        """Write the next segment, if there are new slots. Return whether it reaches the end of the log."""
        last, segment, size_bytes = self._last, LogReadResponse(), 0
        first = _PRESENT if last is None else last.end
        while True:
            page = self._client.maintenance.read_log(first + len(segment.values))
            self._check_cluster(self._manifest.cluster_id, page.header.cluster_id)
            if last is None or (page.is_truncated and not segment.values):
                self._write(File(page.applied_end, page.applied_end, page.header.revision, page.time_ms, "start"), page)
                self._start = page.applied_end
                if last is not None:
                    self.gap_count += 1
                    logger.error("gap after %s: the cluster has truncated its log; taking a new base", last.moment)
                return False
            segment.MergeFrom(page)
            size_bytes += page.ByteSize()
            end = first + len(segment.values)
            if end >= page.applied_end or size_bytes >= _SEGMENT_BYTES or not page.values:
                break
        is_current = end >= page.applied_end
        if segment.values:
            revision = page.header.revision if is_current else last.revision
            time_ms = page.time_ms if is_current else max(last.time_ms, *map(batch_time_ms, segment.values))
            self._write(File(first, end, revision, time_ms, "log"), segment)
        if is_current:
            self._manifest = self._manifest._replace(time_ms=page.time_ms)
        return is_current

    def _write(self, file: File, segment: LogReadResponse) -> None:
        content = segment.SerializeToString()
        self._location.write(file.name, content + file.digest(content))
        self._last, self._manifest = file, self._manifest._replace(end=file.end)

    def _maintain_base(self, backups: ThreadPoolExecutor) -> bool:
        """Collect a finished base, and begin one if it is due. Return whether the log continues a base."""
        if self._backup is not None and self._backup.done():
            backup, self._backup = self._backup, None
            self._next_backup_at = time.monotonic() + (_BASE_RETRY_S if backup.exception() else 0)
            self._base = backup.result()
        base = self._base if self._base is not None and self._base.end >= self._start else None
        is_due = base is None or self._manifest.time_ms - base.time_ms >= self._base_interval_s * 1000
        if is_due and self._backup is None and time.monotonic() >= self._next_backup_at:
            self._backup = backups.submit(self._take_base)
        return base is not None

    def _take_base(self) -> File:
        with temporary_file() as path:
            self._client.maintenance.snapshot(path)
            # A backup does not name its cluster, so check that the endpoints still lead to ours.
            present = self._client.maintenance.read_log(_PRESENT)
            self._check_cluster(self._manifest.cluster_id, present.header.cluster_id)
            with path.open("rb") as file:
                summary = Summary.decode(next(FrameDecoder().feed(file.read(4096))).payload)
            base = File(summary.applied_end, summary.applied_end, summary.revision, present.time_ms, "base")
            self._location.write(base.name, path)
        logger.info("saved a base at %s", base.moment)
        prune(self._location, before_ms=base.time_ms - round(self._keep_s * 1000))
        return base


def prune(location: Location, *, before_ms: int) -> None:
    """Delete the files that only moments before `before_ms` need. Bases go first, so a crash leaves no hole."""
    files = list_files(location)
    if old_bases := [file for file in files if file.kind == "base" and file.time_ms <= before_ms]:
        oldest_kept = old_bases[-1]
        for file in old_bases[:-1] + [file for file in files if file.kind != "base" and file.end < oldest_kept.end]:
            location.delete(file.name)
