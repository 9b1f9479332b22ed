"""Groups, for service discovery and barriers, as returned by `Client.group`.

Each member is the key `NAME/<id>`, attached to the member's lease, so a member that dies drops out when its lease
expires. `AsyncGroup` lists and watches these keys. `AsyncGroupMember` owns one key, and rejoins in the background if
the key or its lease is lost.
"""

import asyncio
import logging
import math
import secrets
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from typing import Any, Generic, Self

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.api.keep_alive import KeepAlive, clock
from kvclient.api.lease import AsyncLeaseHolder, Use
from kvclient.api.watch import AsyncWatch, WatchCursor
from kvclient.errors import (
    ClientClosed,
    ClusterChanged,
    Code,
    DeadlineExceeded,
    KvError,
    LeaseLost,
    OutOfRange,
    PermissionDenied,
    RequestRejected,
)
from kvclient.model.arguments import Duration, to_wait_s
from kvclient.model.keys import Text, single_key, to_bytes, to_printable
from kvclient.model.misuse import Reminder
from kvclient.model.results import KeyValue, V
from kvclient.model.transaction import Compare, Put, TransactionBuilder
from kvclient.model.values import Codec, decode_kv, encode_value
from kvclient.recipes._put_once import put_once
from kvclient.recipes._slash import explain_empty_group
from kvclient.recipes.informer import AsyncObserver, Entries, Informer
from kvclient.recipes.locks import reserved_range
from kvclient.shared.background_log import background_log
from kvclient.shared.backoff import (
    request_timeout_s,
    restart_delay_s,
)
from kvclient.shared.outage import Outage

logger = logging.getLogger(__name__)


def _parse_member(prefix: bytes, values: Codec[V], kv: KeyValue) -> KeyValue[V] | None:
    """Decode a member's key. Return None for a key of a nested group, and raise ValueError for an invalid member."""
    if b"/" in kv.key.removeprefix(prefix):  # the key belongs to a nested group, such as NAME/web
        return None
    if not kv.lease:
        raise ValueError(f"{to_printable(kv.key)} has no lease, so it is not a member; if this persists, delete it")
    return decode_kv(values, kv)


def _data_by_id(members: list[KeyValue[V]]) -> dict[str, V]:
    return {_member_id_of(kv.key): kv.value for kv in members}


def _member_id_of(key: bytes) -> str:
    _, _, member_id = key.rpartition(b"/")
    return member_id.decode(errors="backslashreplace")


class AsyncGroup(Generic[V]):
    """The asyncio version of `Group`, returned by `AsyncClient.group`."""

    def __init__(
        self, connections: ConnectionManager, name: Text, *, ttl_s: int, namespace: bytes, values: Codec[V]
    ) -> None:
        self._connections = connections
        self._range = reserved_range(name, namespace)
        self._name = to_bytes(name)
        self._ttl_s = ttl_s
        self._timeout_s = connections.context.timeout_s
        self._values = values
        self._parse = partial(_parse_member, self._range.key, values)
        # Kept between calls, so that `members` warns about each bad entry only once.
        self._listed = Entries(self._range.key, self._parse)
        # For each member created by this object, the thread or task in which the member joined the group. When that
        # thread or task calls `wait_for`, the call checks whether the group had enough members at any revision since
        # the join. The entry is removed once such a call has succeeded, or when the member leaves.
        self._arrivals: dict[AsyncGroupMember, object] = {}

    def join(self, data: V | str = "", *, member_id: str | None = None) -> "AsyncGroupMember":
        """Join the group, and return the new member. With asyncio, use `async with` or `await`.

        The member leaves when it is released, its `with` block ends or its process dies.

        Args:
            data: What the other members see, in the client's `values` format.
            member_id: An id without `/`; random by default. If a member already has this id, the new member replaces
                it, so that a restarted process need not wait for its old lease to expire. If the replaced member is
                still alive, it rejoins once the id is free.
        """
        if member_id and "/" in member_id:
            raise ValueError(f"the member id {member_id!r} contains '/', which separates the names of nested groups")
        return AsyncGroupMember(self, member_id or secrets.token_hex(8), encode_value(self._values, data))

    async def members(self) -> dict[str, V]:
        """Return each member's data by its id, in the order of joining.

        A key without a lease, or with data that the `values` format rejects, is left out and logged as a warning.
        """
        listing = await self._connections.run(calls.range_(self._range), self._timeout_s)
        self._listed.replace(listing)
        members = _data_by_id(self._listed.by_arrival())
        if not members:
            hinted = self._connections.context.slash_hints
            explain_empty_group(self._name, listing, prefix=self._range.key, hinted=hinted)
        return members

    def watch(self) -> AsyncObserver[dict[str, V]]:
        """Return an iterator of dicts like the one that `members` returns.

        It yields the current members at once, and then yields the members again after each change.
        """
        informer = Informer(self._connections, Entries(self._range.key, self._parse))
        return AsyncObserver(informer, _data_by_id)

    async def wait_for(self, count: int, *, timeout: Duration | None = None) -> dict[str, V]:
        """Wait until the group has at least `count` members, and return them.

        This can serve as a barrier. After a thread or task has joined through this object, its first `wait_for` checks
        every revision since the join, not just the current state. For example, suppose that three workers join and call
        `wait_for(3)`. The call returns for the slowest worker even if the other two have already passed the barrier and
        left the group.

        Args:
            timeout: How long to wait for more members. 0 does not wait, and None waits without limit. The cluster
                always gets at least 1 s to answer.

        Raises:
            DeadlineExceeded: If too few members have been seen after `timeout`, or the group could not be listed in
                that time, as in an outage.
        """
        return await self._wait_for(count, to_wait_s(timeout), caller=asyncio.current_task())

    async def _wait_for(self, count: int, timeout_s: float | None, *, caller: object) -> dict[str, V]:
        arrival = next((member for member, owner in self._arrivals.items() if owner == caller), None)
        since = 0 if arrival is None else arrival._joined_revision
        informer = Informer(self._connections, Entries(self._range.key, self._parse))
        limit_s = None if timeout_s is None else request_timeout_s(timeout_s)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    await _follow_until(informer, count, since=since, timeout_s=timeout_s)
        finally:
            await informer.close()

        members = _data_by_id(informer.entries.by_arrival())
        if not informer.listed_revision:
            raise self._timeout_error(f"could not be listed within {timeout_s} s; check that the cluster is reachable")
        if len(members) < count:
            raise self._timeout_error(f"has {len(members)} of {count} members after {timeout_s} s")
        if arrival is not None:
            self._arrivals.pop(arrival, None)
        return members

    def _timeout_error(self, problem: str) -> DeadlineExceeded:
        message = f"{to_printable(self._range.key)} {problem}"
        endpoint = self._connections.context.endpoints[0]
        return DeadlineExceeded(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=endpoint)


async def _follow_until(informer: Informer[Any], count: int, *, since: int, timeout_s: float | None) -> None:
    """Advance `informer` to the first revision that has at least `count` entries, or until `timeout_s` passes.

    Start at revision `since`, or at the latest revision if `since` is 0.
    """
    try:
        await informer.load(since)
    except OutOfRange:  # a compaction or a restore has discarded that revision
        await informer.load()
    try:
        async with asyncio.timeout(timeout_s):
            while informer.entries.count() < count:
                await informer.advance(coalesce=False)
    except TimeoutError:
        # If the watch started at the old revision `since`, it may not have caught up before the timeout. So list the
        # current members, or the caller would see an outdated member list.
        if since:
            await informer.watch.close()
            await informer.load()


class AsyncGroupMember(AsyncLeaseHolder):
    """The asyncio version of `GroupMember`.

    If its lease is lost, the member rejoins in the background. Unlike a lock, it never cancels its `async with` block.
    """

    _noun = "membership"

    def __init__(self, group: AsyncGroup[Any], member_id: str, data: bytes) -> None:
        super().__init__(group._connections, ttl_s=group._ttl_s, timeout_s=group._timeout_s)
        self._group = group
        self._member_id = member_id
        self._key = group._range.key + member_id.encode()
        self._data = data
        self._joined_revision = 0  # the revision of the first put of the member's key
        self._written_revision = 0  # the revision of the latest put
        self._rejoiner: asyncio.Task[None] | None = None  # runs `_rejoin_when_lost` from the join until the release
        self._reminder = Reminder("join() was never awaited or entered, so this client did not join the group")

    @property
    def member_id(self) -> str:
        """The id under which the group lists this member."""
        return self._member_id

    @property
    def is_held(self) -> bool:
        """Whether this member believes that it is in the group; False while it rejoins. Does not contact a server."""
        return super().is_held and self._require_keep_alive().key is not None

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self.acquire().__await__()
        return self

    async def __aenter__(self) -> Self:
        await self._enter_block(Use(asyncio.current_task()))
        return self

    def loss_error(self) -> LeaseLost | None:
        """Return None while the client is open, because a member rejoins after any loss.

        Once the client has been closed, return the `LeaseLost` error that says why the membership was lost.
        """
        if self._rejoiner is None or self._connections.is_running(self._rejoiner):
            return None
        return super().loss_error()

    def _held_until(self) -> float:
        # Return infinity, which sets no deadline for the member's work, or 0 once the membership is lost for good.
        # Unlike a lock, a membership is not exclusive, so the work may continue while the member rejoins.
        return math.inf if self.loss_error() is None else 0.0

    async def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until this member is released or its client is closed, and return True.

        Losing the lease does not end the wait, because the member then rejoins. Return False if `timeout` passes first.
        With `timeout=None`, wait without a time limit.
        """
        self._connections.check_loop()
        if self._require_keep_alive().is_inherited or self._rejoiner is None or self._rejoiner.done():
            return True
        done, _ = await asyncio.wait([self._rejoiner], timeout=to_wait_s(timeout))
        return bool(done)

    async def _start(self, use: Use) -> None:
        self._reminder.dismiss()
        keep_alive = await self._start_lease()
        revision = await self._create_key(keep_alive)
        self._joined_revision = revision
        self._written_revision = revision
        keep_alive.follow(self._key)
        self._rejoiner = self._connections.spawn(self._rejoin_when_lost())
        self._group._arrivals[self] = use.caller

    async def _create_key(self, keep_alive: KeepAlive) -> int:
        """Write the member's key, replacing any member with the same id, and return the key's mod revision."""
        try:
            revision = await put_once(
                self._connections,
                keep_alive,
                key=self._key,
                value=self._data,
                mod_revision=0,
                may_replace=lambda _older_member: True,
                deadline=clock() + self._timeout_s,
            )
        # A user who has only write permission is denied the comparison in `put_once`, which reads the key. Use a plain
        # put instead, and rely on the session to apply the put only once.
        except PermissionDenied:
            call = calls.put(self._key, self._data, keep_alive.lease_id)
            result = await self._connections.run(call, self._timeout_s, is_idempotent=True)
            return result.revision
        assert revision is not None, "a new member replaces any key"
        return revision

    async def _rejoin_when_lost(self) -> None:
        name = to_printable(self._key)
        # No exception may escape. The task would store it, and its traceback would keep the client from being
        # garbage-collected.
        with suppress(asyncio.CancelledError, ClientClosed):
            while True:
                keep_alive = self._require_keep_alive()
                await keep_alive.stopped.wait()
                reason = keep_alive.loss_reason
                background_log.warn(logger, "rejoining the group as %s (lease %x: %s)", name, self.lease_id, reason)
                await keep_alive.stop(self._timeout_s)
                await self._rejoin({keep_alive.lease_id})
                lease = "the same lease" if self.lease_id == keep_alive.lease_id else "a new lease"
                background_log.warn(logger, "rejoined the group as %s with %s", name, lease)

    async def _rejoin(self, own_leases: set[int]) -> None:
        """Rejoin the group, retrying until that succeeds. Reuse the lease and the key if they still exist.

        Args:
            own_leases: The ids of the leases that this member has used. A stored key with one of these leases is this
                member's own key. Each new lease is added to the set.
        """
        outage = Outage(f"rejoin the group as {to_printable(self._key)}")
        while True:
            try:
                await self._recover_lease()
                may_read = True
                try:
                    kv = await self._wait_until_id_is_free(own_leases)
                except PermissionDenied:  # a user who may only write cannot find out whether the id is free
                    kv, may_read = None, False
                if not self._require_keep_alive().is_held:
                    await self._start_lease()
                own_leases.add(self.lease_id)
                if not may_read:
                    self._written_revision = await self._create_key(self._require_keep_alive())
                if not may_read or await self._restore_key(kv):
                    self._require_keep_alive().follow(self._key)
                    return
            except ClientClosed:
                raise
            except KvError as error:
                outage.on_failure(error)
            await asyncio.sleep(restart_delay_s(self._connections.context.rng))

    async def _recover_lease(self) -> None:
        """Resume renewing a lease that counts as lost, if it still exists on the server."""
        keep_alive = self._require_keep_alive()
        if keep_alive.is_lost:
            # If the lease cannot be recovered, `_rejoin` grants a new lease.
            with suppress(RequestRejected, ClusterChanged):
                recovered = await keep_alive.recover()
                self._keep_alive = recovered or keep_alive

    async def _restore_key(self, kv: KeyValue | None) -> bool:
        """Attach the key to the present lease. Return False if the key has changed since it was read as `kv`."""
        # If the key is already on this lease, writing it again would only send a needless event to every watcher.
        if kv is not None and kv.lease == self.lease_id:
            self._written_revision = kv.mod_revision
            return True

        read_revision = kv.mod_revision if kv else 0
        is_unchanged = Compare.mod(self._key) == read_revision
        txn = TransactionBuilder[Any]().when(is_unchanged).then(Put(self._key, self._data, self.lease_id))
        result = await self._connections.run_unary(calls.transaction(txn), self._timeout_s)
        if result.succeeded:
            self._written_revision = result.revision
        return result.succeeded

    async def _wait_until_id_is_free(self, own_leases: set[int]) -> KeyValue | None:
        """Wait until no newer member has this member's id. Then return the stored key, or None if it is absent."""
        key_range = single_key(self._key)
        while True:
            result = await self._connections.run_unary(calls.range_(key_range), self._timeout_s)
            kv = next(iter(result), None)
            if kv is None:
                return None
            was_edited_by_hand = not kv.lease
            # Another member that has taken the id must have written the key after this member's last put. So a key with
            # the same or a lower revision does not count as taken. The revision can be lower after a restore from a
            # backup, for example.
            is_older = kv.mod_revision <= self._written_revision
            if kv.lease in own_leases or was_edited_by_hand or is_older:
                return kv

            name = to_printable(self._key)
            background_log.warn(logger, "another member has taken the id %s; waiting until it leaves", name)
            await self._require_keep_alive().stop(self._timeout_s)
            cursor = WatchCursor(key_range, start_revision=result.revision + 1, prev_kv=False)
            watch: AsyncWatch = AsyncWatch(self._connections, cursor, timeout_s=self._timeout_s)
            try:
                await watch.next()
            finally:
                await watch.close()

    async def _release(self) -> None:
        self._group._arrivals.pop(self, None)
        rejoiner = self._rejoiner
        self._rejoiner = None
        if rejoiner is not None and self._connections.is_running(rejoiner):
            rejoiner.cancel()
        await super()._release()
