"""Keeps two archivers from writing to one archive.

An archiver must *claim* an archive before it writes to it, by recording itself as the owner in the manifest. It then
keeps rewriting the manifest to show that it is alive, and exits if it finds another owner there. Another archiver can
take over in two cases:

- The manifest has stopped changing. While the new archiver waits to be sure of that, it copies the log into a temporary
  directory, so that it misses no slots that the cluster truncates meanwhile.
- The owner has recorded in the manifest that it is *cut off*, which means that it cannot read the log. An archiver that
  can read the log then takes over at once, unless it may be reading from a clone of the node. See
  `Archiver._may_replace`.
"""

import json
import logging
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Any

from kvstore.admin.archive_files import (
    CUT_OFF_SUFFIX,
    MANIFEST,
    RETENTION,
    Manifest,
    list_files,
    read_retention_s,
)
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import Location, StorageRefused, StorageUnavailable

logger = logging.getLogger(__name__)


class NoClaim(AdminError):
    """This archiver is no longer the archive's owner. No other archiver owns it either, so a new claim may succeed."""

    def __init__(self, location: Location) -> None:
        super().__init__(f"this archiver no longer has the claim on {location.url}")


class Claim:
    """One archiver's claim on an archive. It is the only writer of the manifest.

    Args:
        on_lost_write: Called if the stored manifest is not the one that this archiver last wrote. The storage may then
            have lost other files too.
    """

    def __init__(self, location: Location, on_lost_write: Callable[[], None]) -> None:
        self._location = location
        self._on_lost_write = on_lost_write
        self.id = f"{socket.gethostname()}/{secrets.token_hex(4)}"
        self.is_held = False
        self.manifest = Manifest()  # the manifest that this archiver last read, wrote or tried to write
        self._claimed_at_renewal = 0  # the manifest's `renewals` when this archiver became the owner
        self._lock = Lock()

    @property
    def was_ever_held(self) -> bool:
        """Whether `take` has been called."""
        return bool(self._claimed_at_renewal)

    def adopt(self, stored: Manifest | None, *, cluster_id: int = 0) -> None:
        """Go on from the manifest `stored`. `cluster_id` is the cluster that the archive's files name, if any."""
        known = stored or Manifest(cluster_id=self.manifest.cluster_id)
        renewals = max(known.renewals, self.manifest.renewals)
        self.manifest = known._replace(cluster_id=cluster_id or known.cluster_id, renewals=renewals)

    def is_owner(self, stored: Manifest) -> bool:
        """Return whether the manifest `stored` names this archiver."""
        return stored.owner.removesuffix(CUT_OFF_SUFFIX) == self.id

    def take(self, stored: Manifest | None, *, cluster_id: int) -> None:
        """Record this archiver as the owner. Raise `AdminError` if another archiver wrote since `stored` was read."""
        with self._lock:
            # The archiver that is being replaced may still be running, and have only lost access to the cluster's log
            # (`is_cut_off`). It keeps rewriting the manifest until it sees this archiver's claim, and so may overwrite
            # the claim. When replacing such an archiver, advance the manifest's counter `renewals` by 1000. Any
            # manifest that the old archiver still writes then has a lower count, which tells `check` to ignore
            # it.
            may_renew = stored is not None and stored.is_cut_off
            current = self.read_unchanged(stored, may_renew=may_renew)
            renewals = max(self.manifest.renewals, current.renewals if current else 0)
            self._claimed_at_renewal = renewals + (1000 if may_renew else 1)
            self.manifest = self.manifest._replace(
                cluster_id=cluster_id, owner=self.id, renewals=self._claimed_at_renewal
            )
            self.manifest.write(self._location)
            self.is_held = True

    def give_up(self) -> None:
        """Clear the manifest's owner, so that the next archiver need not wait to take over."""
        with suppress(AdminError):
            self.renew(owner="")
        self.is_held = False

    def read_unchanged(self, stored: Manifest | None, *, may_renew: bool = False) -> Manifest | None:
        """Read the manifest again and return it.

        Raises:
            AdminError: If the manifest differs from `stored`, the copy that was read earlier. It is not an error if the
                owner has only given up its claim. With `may_renew`, it is also not an error if only the `renewals`
                counter has changed.
        """
        current = Manifest.read(self._location)
        if current == stored:
            return current
        if stored is not None and current is not None:
            renewed = stored._replace(renewals=current.renewals)
            if current == renewed._replace(owner="") or (may_renew and current == renewed):
                return current
        raise self.in_use(current or stored or Manifest())

    def renew(self, **changes: Any) -> None:
        """Write the manifest with `changes`.

        Raises:
            AdminError: If another archiver has claimed the archive, or the archive belongs to another cluster.
        """
        with self._lock:
            if not self.is_held:
                raise NoClaim(self._location)
            last = self.manifest
            self.manifest = last._replace(renewals=last.renewals + 1, **changes)
            if self.check() != last:
                self._on_lost_write()
            self.manifest.write(self._location)

    def check(self) -> Manifest | None:
        """Return the stored manifest, or raise `AdminError` unless this archiver may write to the archive."""
        stored = Manifest.read(self._location)
        if not self.is_held:
            raise NoClaim(self._location)
        if stored is not None:
            self.check_cluster(stored.cluster_id, self.manifest.cluster_id)
            # A previous archiver's write of the manifest can time out and still take effect later, after this
            # archiver's claim. Such a late write does not mean that the claim is lost. It is recognized by `renewals`,
            # the manifest's count of rewrites, which is lower than the count at the time of the claim.
            is_late_write = stored.renewals < self._claimed_at_renewal
            if not self.is_owner(stored) and not is_late_write:
                self.is_held = False
                raise self.in_use(stored) if stored.owner else NoClaim(self._location)
        return stored

    def write(self, name: str, content: bytes | Path) -> None:
        """Write a file of the archive, or raise `AdminError` if the claim is lost."""
        self.check()  # another archiver may have taken over while this process was paused
        self._location.write(name, content)

    def in_use(self, manifest: Manifest) -> AdminError:
        """Return the error which says that the archiver in `manifest` owns the archive."""
        archiver = f"the archiver {manifest.owner}" if manifest.owner else "another archiver"
        return AdminError(f"{archiver} writes to {self._location.url}; stop it or use another URL")

    def check_cluster(self, archived: int, actual: int) -> None:
        """Raise `AdminError` if the two cluster ids differ. An `archived` id of 0 stands for a new archive."""
        if archived not in (0, actual):
            raise AdminError(f"{self._location.url} archives cluster {archived:x}, not {actual:x}; use another URL")


def refuse_unrelated_files(location: Location) -> None:
    """Raise `AdminError` if a new archive would overwrite another program's files."""
    names = [MANIFEST, RETENTION] if read_retention_s(location) is None else [MANIFEST]
    for name in names:
        with suppress(ValueError, StorageRefused):  # a file of an archive may be missing or truncated
            json.loads(location.read(name) or b"")
            # Read the manifest again, since another archiver may have just begun an archive here.
            if not list_files(location) and Manifest.read(location) is None:
                raise AdminError(
                    f"{location.describe(name)} is not from an archiver, which would overwrite it; "
                    "give the archive a directory of its own"
                )


def delete_unfinished_files(location: Location) -> None:
    """Delete what the interrupted writes of earlier archivers have left."""
    with suppress(StorageUnavailable):
        for name in location.unfinished_files():
            is_archive_file = name.startswith((MANIFEST, RETENTION)) or name[:16].isdigit()
            if is_archive_file:
                location.delete(name)
