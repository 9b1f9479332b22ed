"""`Maintenance`, the blocking twin of `AsyncMaintenance`."""

import os
from collections.abc import Callable

from kvproto.log_pb2 import LogReadResponse

from kvclient.api.maintenance import AsyncMaintenance, Progress
from kvclient.blocking._base import Blocking
from kvclient.model.arguments import Duration, Moment
from kvclient.model.keys import Text
from kvclient.model.reports import Alarm, EndpointCallers, EndpointHash, PrefixUsage


class Maintenance(Blocking[AsyncMaintenance]):
    """Operator calls, available as `Client.maintenance`. Timeouts and errors are as for `Client`."""

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def compact(
        self, revision: Moment, *, physical: bool = False, erase: bool = False, timeout: Duration | None = None
    ) -> None:
        """Discard history older than `revision`. Reads and watches of older revisions then raise `Compacted`.

        Args:
            revision: The oldest revision that stays readable. It can also be given as a time, or as a duration such as
                `"1h"`, which means one hour ago.
            physical: Wait until the old versions have been deleted from the database. Their bytes can remain in
                the nodes' files.
            erase: Wait until no file of any node contains a discarded value. Backups and archives still have the
                values. `revision` may be compacted already, so a call that has failed can be repeated. If neither this
                call nor the client was given a `timeout`, the call waits up to half an hour.

        Raises:
            Compacted: If `revision` is not newer than the last compaction, unless `erase` is set.
            FutureRevision: If `revision` is newer than the current revision.
            FailedPrecondition: With `erase`, if a node may still have a value. The message names the node and why.
            Unsupported: With `erase`, if the server is etcd or an older release.
        """
        self._run(self._inner.compact(revision, physical=physical, erase=erase, timeout=timeout))

    def alarms(self, *, timeout: Duration | None = None) -> tuple[Alarm, ...]:
        """List the active alarms."""
        return self._run(self._inner.alarms(timeout=timeout))

    def disarm(self, alarm: Alarm, *, timeout: Duration | None = None) -> None:
        """Clear an alarm that `alarms` returned. Fix its cause first."""
        self._run(self._inner.disarm(alarm, timeout=timeout))

    def hash_kv(self, revision: Moment = 0, *, timeout: Duration | None = None) -> tuple[EndpointHash, ...]:
        """Hash the key history on every endpoint.

        If two endpoints report the same `compact_revision` but different hashes, the data of one of them is corrupt.

        If neither this call nor the client was given a `timeout`, the call waits up to half an hour for each node, as
        long as the node stays reachable.

        Args:
            revision: The last revision to include, or a time; 0 for the latest.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        return self._run(self._inner.hash_kv(revision, timeout=timeout))

    def callers(self, *, timeout: Duration | None = None) -> tuple[EndpointCallers, ...]:
        """List how much time and memory each caller uses on each endpoint.

        A caller is a user, a host while authentication is off, or all clients on one port that have not logged in. This
        call needs the root role, and is not available on etcd.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        return self._run(self._inner.callers(timeout=timeout))

    def usage(self, prefix: Text = b"", *, timeout: Duration | None = None) -> tuple[PrefixUsage, ...]:
        """Sum the sizes of the keys under `prefix`, grouped by their next `/` segment.

        For example, with the prefix `app/`, the keys `app/users/1` and `app/users/2` both count towards `app/users/`.
        This call needs the root role, and is not available on etcd.

        The node reads its whole history, which takes about a second per 300,000 changes. If neither this call nor the
        client was given a `timeout`, the call waits up to half an hour, as long as the node stays reachable.

        Returns:
            At most 10,000 entries, largest first. If there would be more, long prefixes are shortened, so that their
            entries merge.
        """
        return self._run(self._inner.usage(prefix, timeout=timeout))

    def move_leader(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Transfer leadership to another voter.

        Raises:
            NoLeader: If the current leader is not among the client's endpoints.
        """
        self._run(self._inner.move_leader(member_id, timeout=timeout))

    def defragment(self, *, timeout: Duration | None = None) -> None:
        """Release unused database space on one endpoint at a time.

        An etcd server blocks other requests while it defragments.

        Args:
            timeout: Time limit per endpoint in seconds.
        """
        self._run(self._inner.defragment(timeout=timeout))

    def snapshot(self, path: str | os.PathLike[str], *, progress: Progress | None = None) -> int:
        """Save a consistent backup from the first endpoint that can provide one, and return its size in bytes.

        An existing backup at `path` is replaced only if the new backup has all of its writes. Otherwise, for example if
        the store has come back empty, it is renamed, as in `backup.kept-9f3a01bc.db`, and a warning is logged.

        Args:
            path: The file to write. It is made readable only by its owner, and does not appear until the backup's
                checksum has been verified.
            progress: Called on the client's event loop with the bytes received and the bytes remaining.

        Raises:
            OSError: If the file cannot be written, if it holds an encrypted backup, or if `path` is in a node's data
                directory and has a name that the node uses for its own files.
        """
        return self._run(self._inner.snapshot(path, progress=progress))

    def download_snapshot(
        self, write: Callable[[bytes], object], *, restart: Callable[[], object], progress: Progress | None = None
    ) -> int:
        """Pass a backup to `write` in chunks, and return its size in bytes.

        The backup is complete and verified only if the call returns. `write` and `restart` run in a worker thread.

        Args:
            restart: Must discard the chunks so far. It is called when a download has failed and begins again.
            progress: Called on the client's event loop with the bytes received and the bytes remaining.
        """
        return self._run(self._inner.download_snapshot(write, restart=restart, progress=progress))

    def record_backup(self, cluster_id: int, *, timeout: Duration | None = None) -> None:
        """Tell the nodes that a backup has reached its storage, for the alert `KvstoreBackupOverdue`.

        `kv-admin backup` makes this call. It goes to the client's endpoints and to the other members, and succeeds if
        any node records it. It needs the root role, and is not available on etcd.

        Args:
            cluster_id: The cluster that the backup is from, as in `status`. Nodes of other clusters record nothing.
        """
        self._run(self._inner.record_backup(cluster_id, timeout=timeout))

    def read_log(self, first_slot: int, *, timeout: Duration | None = None) -> LogReadResponse:
        """Return a page of the replicated log, for `kv-admin archive`.

        If the node that answers no longer has `first_slot` in its log, the other endpoints and members are asked. The
        page has `is_truncated` set only if none of them returns the slot.

        This call needs the root role, and is not available on etcd.

        Args:
            first_slot: The position in the log at which the page starts.
        """
        return self._run(self._inner.read_log(first_slot, timeout=timeout))
