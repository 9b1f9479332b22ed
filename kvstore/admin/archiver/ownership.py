"""Keeps two archivers from writing to one archive.

An archiver must *claim* an archive before it writes to it, by recording itself as the owner in the manifest. It reads
the manifest before each write, and exits if it finds another owner there. Another archiver can take over in two cases:

- The owner shows no sign of life. The owner may rewrite the manifest only rarely, so the new archiver asks for a
  rewrite, by creating the file `TAKEOVER_REQUEST`. While it waits for the answer, it copies the log into a temporary
  directory, so that it misses no slots that the cluster truncates meanwhile.
- The owner has recorded in the manifest that it is *cut off*, which means that it cannot read the log. An archiver that
  can read the log then takes over at once, unless it may be reading from a clone of the node. See
  `Archiver._may_replace`.

In either case, and also if the archive has no owner, the cluster must be at the `Addresses` that the archive records.
"""

import logging
import re
import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from threading import Lock
from typing import Any, Final

from kvclient import Client

from kvstore.admin.archive_files import (
    CUT_OFF_SUFFIX,
    MANIFEST,
    MEMBERS,
    RETENTION,
    TAKEOVER_REQUEST,
    Manifest,
    list_files,
    read_retention_s,
    write_guard,
)
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import Location, StorageRefused, StorageUnavailable

logger = logging.getLogger(__name__)

# How the files that an archiver replaces begin.
_BEGINNINGS: Final = {MANIFEST: b'{"cluster_id": ', RETENTION: b'{"keep_s": '}
_THIS_MACHINE: Final = re.compile(r"localhost:|127\.|\[::1\]|unix:")


class NoClaim(AdminError):
    """This archiver is no longer the archive's owner. No other archiver owns it either, so a new claim may succeed."""

    def __init__(self, location: Location) -> None:
        super().__init__(f"this archiver no longer has the claim on {location.url}")


class Claim:
    """One archiver's claim on an archive. It is the only writer of the manifest.

    Args:
        is_encrypted: Whether this archiver encrypts what it writes.
        on_lost_write: Called if the stored manifest is not the one that this archiver last wrote. The storage may then
            have lost other files too.
    """

    def __init__(
        self,
        location: Location,
        on_lost_write: Callable[[], None],
        *,
        is_encrypted: bool,
        renewal_interval_s: float,
        clock: Callable[[], float],
    ) -> None:
        self._is_encrypted = is_encrypted
        self._renewal_interval_s = renewal_interval_s
        self._clock = clock
        self._location = location
        self._on_lost_write = on_lost_write
        self.id = f"{socket.gethostname()}/{secrets.token_hex(4)}"
        self.is_held = False
        self.manifest = Manifest()  # what this archiver knows, which may not have been written yet
        self._written = Manifest()
        self._renew_at = -inf
        self._answered_request: bytes | None = None
        self._archived_end = 0  # where the archive ended when this archiver compared it with the cluster
        self._claimed_at_renewal = 0  # the manifest's `renewals` when this archiver became the owner
        self._lock = Lock()

    @property
    def was_ever_held(self) -> bool:
        """Whether `take` has been called."""
        return bool(self._claimed_at_renewal)

    def adopt(self, stored: Manifest | None, *, cluster_id: int, end: int) -> None:
        """Go on from the manifest `stored`. `cluster_id` and `end` are from the archive's newest segment, or 0.

        Raises:
            AdminError: If the archive is encrypted and this archiver does not encrypt, or the other way around.
        """
        if stored is not None:
            self._check_encryption(stored.is_encrypted)
        elif files := list_files(self._location):
            self._check_encryption(any(file.label for file in files))
        known = stored or Manifest(cluster_id=self.manifest.cluster_id)
        renewals = max(known.renewals, self.manifest.renewals)
        self.manifest = known._replace(cluster_id=cluster_id or known.cluster_id, renewals=renewals)
        self._archived_end = max(known.end, end)

    def is_owner(self, stored: Manifest) -> bool:
        """Return whether the manifest `stored` names this archiver."""
        return stored.owner.removesuffix(CUT_OFF_SUFFIX) == self.id

    def take(self, stored: Manifest | None, *, cluster_id: int) -> None:
        """Record this archiver as the owner. Raise `AdminError` if another archiver wrote since `stored` was read."""
        with self._lock:
            # The archiver that is being replaced may still be running, and have only lost access to the cluster's log
            # (`is_cut_off`). It may rewrite the manifest until it sees this archiver's claim, and so may overwrite
            # the claim. When replacing such an archiver, advance the manifest's counter `renewals` by 1000. Any
            # manifest that the old archiver still writes then has a lower count, which tells `check` to ignore it.
            may_renew = stored is not None and stored.is_cut_off
            current = self.read_unchanged(stored, may_renew=may_renew)
            renewals = max(self.manifest.renewals, current.renewals if current else 0)
            self._claimed_at_renewal = renewals + (1000 if may_renew else 1)
            self.manifest = self.manifest._replace(
                cluster_id=cluster_id, owner=self.id, renewals=self._claimed_at_renewal, is_encrypted=self._is_encrypted
            )
            if self._is_encrypted:
                write_guard(self._location)
            self.manifest.write(self._location)
            self._written = self.manifest
            self._renew_at = -inf  # so that the first progress is recorded at once
            self.is_held = True

    @contextmanager
    def requesting_takeover(self) -> Iterator[Callable[[], None]]:
        """Yield a function that asks the owner to rewrite the manifest. Withdraw the request afterwards.

        Call the function repeatedly, since a third archiver may delete the file when it withdraws its own request.
        """
        has_asked = False

        def request() -> None:
            nonlocal has_asked
            if not has_asked or self._location.read(TAKEOVER_REQUEST) is None:
                has_asked = True
                self._location.write(TAKEOVER_REQUEST, f"{self.id} {secrets.token_hex(8)}".encode())

        try:
            yield request
        finally:
            if has_asked:
                with suppress(StorageUnavailable):  # a request that is left behind is answered once, which is harmless
                    self._location.delete(TAKEOVER_REQUEST)

    def give_up(self) -> None:
        """Clear the manifest's owner, so that the next archiver need not wait to take over."""
        with suppress(AdminError):
            self.renew(owner="")
        self.is_held = False

    def read_unchanged(self, stored: Manifest | None, *, may_renew: bool = False) -> Manifest | None:
        """Read the manifest again and return it.

        Raises:
            AdminError: If the manifest differs from `stored`, the copy that was read earlier. It is not an error if the
                owner has only given up its claim or, with `may_renew`, has renewed it. In both cases, the owner must
                not have archived more slots since `adopt`.
        """
        current = Manifest.read(self._location)
        if current == stored:
            return current
        if stored is not None and current is not None and current.end <= self._archived_end:
            renewed = stored._replace(renewals=current.renewals, end=current.end, time_ms=current.time_ms)
            if current == renewed._replace(owner="") or (may_renew and current == renewed):
                return current
        raise self.in_use(current or stored or Manifest())

    def renew(self, **changes: Any) -> None:
        """Check the claim, and apply `changes` to the manifest.

        A new `time_ms` is written only every `renewal_interval_s`. A new `end` is written at once, because nothing else
        tells a restore that the newest segments have been lost. In a bucket it waits too: a versioned bucket keeps
        every version of a file, and Google Cloud Storage allows only one write a second to a name.

        Raises:
            AdminError: If another archiver has claimed the archive, or the archive belongs to another cluster.
        """
        with self._lock:
            if not self.is_held:
                raise NoClaim(self._location)
            self.manifest = self.manifest._replace(**changes)
            written = self._written
            is_lost = self.check() != written
            if is_lost:
                self._on_lost_write()
                if self._is_encrypted:
                    write_guard(self._location)
            end = written.end if self._location.is_bucket else self.manifest.end
            has_news = self.manifest._replace(end=end, time_ms=written.time_ms) != written
            if is_lost or has_news or self._clock() >= self._renew_at or self._is_takeover_requested():
                # If the write fails, the new count makes `has_news` true at the next call.
                self.manifest = self.manifest._replace(renewals=self.manifest.renewals + 1)
                self.manifest.write(self._location)
                self._written = self.manifest
                self._renew_at = self._clock() + self._renewal_interval_s

    def _is_takeover_requested(self) -> bool:
        """Return whether there is a request that this method has not reported before."""
        try:
            request = self._location.read(TAKEOVER_REQUEST)
        except StorageRefused:
            return True
        is_new = request not in (None, self._answered_request)
        self._answered_request = request
        return is_new

    def check(self) -> Manifest | None:
        """Return the stored manifest, or raise `AdminError` unless this archiver may write to the archive."""
        stored = Manifest.read(self._location)
        if not self.is_held:
            raise NoClaim(self._location)
        if stored is not None:
            self.check_cluster(stored.cluster_id, self.manifest.cluster_id)
            self._check_encryption(stored.is_encrypted)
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

    def _check_encryption(self, is_archive_encrypted: bool) -> None:
        # The recipients are never taken from the archive. Whoever can write to the storage could add their own.
        if is_archive_encrypted and not self._is_encrypted:
            raise AdminError(
                f"{self._location.url} is encrypted, and nothing is added to it in plain text; "
                "pass its public keys with --encrypt-to"
            )
        if self._is_encrypted and not is_archive_encrypted:
            raise AdminError(
                f"{self._location.url} is not encrypted, so its files would stay readable; use --encrypt-to with "
                "another URL, and delete the old archive once you no longer need to restore from it"
            )

    def check_cluster(self, archived: int, actual: int) -> None:
        """Raise `AdminError` if the two cluster ids differ. An `archived` id of 0 stands for a new archive."""
        if archived not in (0, actual):
            raise AdminError(f"{self._location.url} archives cluster {archived:x}, not {actual:x}; use another URL")


class Addresses:
    """The client addresses of the archived cluster's members, which the file `MEMBERS` lists, one on each line.

    A clone of a cluster has the same id, history and listed peer addresses, so only its client addresses differ.
    """

    def __init__(self, client: Client, location: Location) -> None:
        self._client = client
        self._location = location

    def _read(self) -> list[str]:
        return (self._location.read(MEMBERS) or b"").decode(errors="replace").splitlines()

    def _find(self) -> list[str]:
        """Return the addresses of the running members. A member that was not cloned keeps its address in the clone."""
        lines = []
        for member in self._client.members():
            addresses = [re.sub(r"^https?://", "", url) for url in member.client_urls]
            if member.is_reachable is not False:
                # Loopback addresses are the same on every machine, so they count only if the member has no other.
                outside = [address for address in addresses if not _THIS_MACHINE.match(address)]
                lines += outside or [f"port {each.rpartition(':')[2]} of {socket.gethostname()}" for each in addresses]
        return lines

    def check(self) -> None:
        """Raise `AdminError` unless a member still has one of the recorded addresses, or none is recorded."""
        recorded = self._read()
        if recorded and set(recorded).isdisjoint(found := self._find()):
            raise AdminError(
                f"{self._location.url} archives the cluster at {', '.join(recorded)}, but this cluster is at "
                f"{', '.join(found)}. If it is a clone, stop it or use another URL. If the cluster has moved, delete "
                f"{self._location.describe(MEMBERS)}, and start the archiver again"
            )

    def record(self, claim: Claim) -> None:
        """Record the members' present addresses, if they have changed."""
        if not set(found := self._find()) <= set(self._read()):
            claim.write(MEMBERS, "".join(f"{line}\n" for line in found).encode())


def refuse_unrelated_files(location: Location) -> None:
    """Raise `AdminError` if a new archive would overwrite another program's files."""
    names = [MANIFEST, RETENTION] if read_retention_s(location) is None else [MANIFEST]
    for name in names:
        try:
            content = location.read(name) or b""
        except StorageRefused:
            continue
        is_truncated = _BEGINNINGS[name].startswith(content[: len(_BEGINNINGS[name])]) and b"}" not in content
        # Read the manifest again, since another archiver may have just begun an archive here.
        if not is_truncated and not list_files(location) and Manifest.read(location) is None:
            raise AdminError(
                f"{location.describe(name)} is not from an archiver, which would overwrite it; "
                "give the archive a directory of its own"
            )


def delete_unfinished_files(location: Location) -> None:
    """Delete what the interrupted writes of earlier archivers have left."""
    try:
        for name in location.unfinished_files():
            is_archive_file = name.startswith((MANIFEST, MEMBERS, RETENTION, TAKEOVER_REQUEST)) or name[:16].isdigit()
            if is_archive_file:
                location.delete(name)
    except StorageUnavailable as error:
        logger.warning("unfinished uploads of earlier archivers may still take up space: %s", error)
