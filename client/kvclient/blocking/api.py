"""Blocking wrappers for the asyncio classes in `kvclient.api`: past changes, watches and leases.

Each wrapper holds the asyncio object as `_inner`, and runs its coroutines on the client's background event loop with
`_run`.
"""

import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any, Self, TypeVar

from kvclient.api.changes import AsyncChanges
from kvclient.api.lease import AsyncLeaseHolder, Use
from kvclient.api.watch import AsyncWatch
from kvclient.blocking._base import Blocking, BlockingIterator, run_inline
from kvclient.errors import ClientClosed
from kvclient.model.arguments import Duration
from kvclient.model.changes import Change
from kvclient.model.results import Event, V

T = TypeVar("T")


class Changes(Blocking[AsyncChanges[V]], Iterator[Change[V]]):
    """An iterator over past changes, oldest first, returned by `Client.history`."""

    def __next__(self) -> Change[V]:
        try:
            return run_inline(self._inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """End the iteration early."""
        run_inline(self._inner.aclose)

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    @property
    def compact_revision(self) -> int:
        """The revision up to which a compaction may have discarded requested changes, or 0 if none is missing.

        Read it after you have asked for the first change, or after the iteration.
        """
        return self._inner.compact_revision


class Watch(BlockingIterator[Event[V]]):
    """An iterator over changes in revision order, returned by `Client.watch`.

        with client.watch("config/", prefix=True) as watch:
            for event in watch:
                print(event.key, event.value, event.revision)

    It reconnects automatically, without losing or repeating events, until it is closed or garbage collected.
    Iteration raises the same errors as `next`. Only one thread may read at a time.
    """

    _inner: AsyncWatch[V]

    def __bool__(self) -> bool:
        return bool(self._inner)

    def __enter__(self) -> Self:
        self._run(self._inner._start())
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __next__(self) -> Event[V]:
        return self._inner.next_nowait() or super().__next__()

    def next(self, *, timeout: Duration | None = None) -> Event[V] | None:
        """Return the next event, or None on timeout or if the watch is closed.

        Args:
            timeout: How long to wait. 0 returns at once, and None waits without limit.

        Raises:
            Compacted: If undelivered events have been compacted.
            ClusterChanged: If the cluster was restored from a backup or replaced.
            PermissionDenied: If the user may not, or may no longer, read the keys.
            ClientClosed: If the client was closed.
        """
        return self._inner.next_nowait() or self._run(self._inner.next(timeout=timeout))

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    @property
    def revision(self) -> int:
        """The revision up to which all events have been consumed. To resume later, watch from `revision + 1`.

        The events of a transaction share one revision. This property advances to that revision only once the last of
        those events has been consumed.
        """
        return self._inner.revision


class LeaseHolder(Blocking[AsyncLeaseHolder]):
    """Base class of leases, locks and group members: a resource that is held while its lease is alive."""

    def __bool__(self) -> bool:
        return bool(self._inner)

    def __enter__(self) -> Self:
        self._use(self._inner._enter_block)
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        block = self._inner._leave_block(threading.get_ident())
        with suppress(ClientClosed):
            self._run(self._inner._release_after_block(exc_type), is_cleanup=True)
        if block.loss is not None and exc_type is None:
            raise block.loss

    def _use(self, take: Callable[[Use], Coroutine[Any, Any, T]]) -> T:
        """Acquire the resource for this thread by running `take`. Undo the acquisition if the call is interrupted."""
        use = Use(threading.get_ident())
        try:
            return self._run(take(use))
        except BaseException:  # Ctrl-C can arrive after `take` has succeeded, or before it has cleaned up
            with suppress(ClientClosed):
                self._run(self._inner._abandon(use), is_cleanup=True)
            raise

    def acquire(self) -> bool:
        """Grant the lease and start renewing it. Do nothing if the lease is already held.

        The caller is not interrupted if the lease is lost later. Use `is_held` or `wait_until_lost` to find out.

        Raises:
            LeaseLost: If this object's previous lease was lost, and either you have not called `release` since, or a
                `with` block that used that lease is still open.
        """
        self._use(self._inner._take)
        return True

    def release(self) -> None:
        """Revoke the lease, which deletes its keys. If the revocation fails, the lease is left to expire."""
        with suppress(ClientClosed):
            self._run(self._inner.release(), is_cleanup=True)

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    @property
    def is_held(self) -> bool:
        """Whether this object has been acquired and is not known to be lost. Does not contact a server.

        If renewals fail, `is_held` becomes False before the lease can expire, provided that this machine's clock keeps
        running. If all of the machine's clocks stop, as in a paused virtual machine, `is_held` can still be True after
        the lease has expired. With a lock, protect against that case by using its fencing token.

        If someone revokes the lease or deletes the holder's key, `is_held` becomes False within a third of the TTL,
        plus the time for one request.
        """
        return self._inner.is_held

    @property
    def lease_id(self) -> int:
        """The lease id, for `put(..., lease=...)`. Available once acquired."""
        return self._inner.lease_id

    def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost or released, and return True.

        Return False if `timeout` passes first. With `timeout=None`, wait without a time limit.
        """
        return self._run(self._inner.wait_until_lost(timeout=timeout))


class Lease(LeaseHolder):
    """An automatically renewed lease, returned by `Client.lease`. Its keys are deleted when it is released or expires.

        with client.lease(ttl=10) as lease:
            client.put("hosts/7", "alive", lease=lease.lease_id)
            work()

    If the lease is revoked or cannot be renewed in time, `is_held` becomes False and leaving the block raises
    `LeaseLost`.
    """
