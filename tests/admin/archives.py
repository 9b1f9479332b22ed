"""An archiver whose steps a test calls itself, with clocks and a storage that the test controls."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event
from typing import Any
from unittest import mock

from kvclient import Client
from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.admin.archive import Archive
from kvstore.admin.archive_files import MANIFEST, File, list_files
from kvstore.admin.archiver.metrics import ArchiveMetrics
from kvstore.admin.archiver.steps import Archiver
from kvstore.admin.archiver.verification import Report
from kvstore.admin.encryption import Identities
from kvstore.admin.object_store import Location, StorageRefused, Version, temporary_file
from kvstore.admin.restore import write_backup
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.state.database.connection import open_state
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.state.helpers import put


class FaultyLocation(Location):
    """Refuses the operations in `denied`, and runs `meanwhile` once while an operation on other files stalls."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.denied: set[str] = set()
        self.meanwhile: dict[str, Callable[[], object]] = {}

    def _begin(self, operation: str, name: str = "") -> None:
        if name != MANIFEST:
            self.meanwhile.pop(operation, lambda: None)()
        if {operation, f"{operation} {name.removesuffix('.age').rpartition('.')[2]}"} & self.denied:
            raise StorageRefused(f"may not {operation} {name}")

    def versions(self, after: str = "") -> dict[str, Version]:
        self._begin("list")
        return super().versions(after)

    def read(self, name: str) -> bytes | None:
        self._begin("read", name)
        return super().read(name)

    def fetched(self, name: str) -> Any:
        self._begin("read", name)
        return super().fetched(name)

    def write(self, name: str, content: bytes | Path) -> None:
        self._begin("write", name)
        super().write(name, content)
        self._begin("acknowledge", name)

    def delete(self, name: str) -> None:
        self._begin("delete", name)
        super().delete(name)


class Rig:
    """`storage` is the archive as anyone else sees it, and `location` as the archiver does."""

    def __init__(self, client: Client, url: str) -> None:
        self.client, self.storage, self.location = client, Location(url), FaultyLocation(url)
        self.monotonic_s = self.clock_offset_h = 0.0
        self.warnings: list[str] = []
        # For every archiver. Rewriting the manifest at each step lets a test see the progress without waiting.
        self.options: dict[str, Any] = {"renewal_interval_s": 0}
        self.identities: Identities = ()

    def start(self, **options: Any) -> None:
        """Start an archiver, as if the previous one had crashed."""
        options = self.options | options
        archiver = Archiver(self.client, self.location, takeover_s=0, clock=lambda: self.monotonic_s, **options)
        archiver.claim(Event())
        self.archiver = archiver

    def step(self, hours: float = 0) -> Report:
        """Let time pass, and do what is then due."""
        self.monotonic_s += hours * 3600
        self.clock_offset_h += hours
        self.archiver.follow()
        self.archiver.reconcile()
        self.archiver.maintain()
        self.archiver.follow()
        return self.archiver.reconcile()

    def put(self, value: str, hours: float = 0) -> int:
        """Write the key `k`, take a step, and return the revision."""
        revision = self.client.put("k", value).revision
        self.step(hours)
        return revision

    def files(self, kind: str) -> list[File]:
        return [file for file in list_files(self.storage) if file.kind == kind]

    def metric(self, name: str) -> float:
        samples = (sample for family in ArchiveMetrics(self.archiver).collect() for sample in family.samples)
        return sum(sample.value for sample in samples if sample.name == f"kvstore_archive_{name}")

    def restore(self, to: int | datetime | None = None) -> tuple[int, dict[str, str]]:
        """Return the revision and the keys of a restore."""
        with temporary_file() as directory:
            archive = Archive(self.storage, self.warnings.append, identities=self.identities)
            summary, _ = archive.restore(to, directory)
            with closing(sqlite3.connect(directory / "state.db")) as state:
                return summary.revision, dict(state.execute("SELECT key, value FROM current_keys"))


@contextmanager
def rigged(client: Client, url: str) -> Iterator[Rig]:
    """Yield a rig whose `clock_offset_h` moves the clocks of all nodes in this process."""
    rig, local_ms = Rig(client, url), ClusterClock.local_ms
    with (
        mock.patch.object(ClusterClock, "local_ms", lambda self: local_ms(self) + round(rig.clock_offset_h * 3.6e6)),
        mock.patch("kvstore.admin.archive_files.SECOND_LOOK_AFTER_S", 0),
    ):
        yield rig


def to_datetime(time_ms: int) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)


def foreign_backup(slots: int) -> bytes:
    """Return an intact backup of another cluster, which has one revision per slot after the first."""
    with temporary_file() as path:
        with closing(open_state(state := path.with_name("state.db"))) as connection:
            store = Store(connection)
            for slot in range(slots):
                store.apply(slot, CommandBatch(origin={"start_id": 1}, entries=[Entry(put=put(b"foreign", b"value"))]))
            store.commit_to_sqlite(NOTHING_UNLOGGED)
        write_backup(state, path)
        return path.read_bytes()
