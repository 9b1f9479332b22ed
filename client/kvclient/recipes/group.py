"""Groups, for service discovery and barriers. Each member is the key `NAME/<id>`, attached to the member's lease."""

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncIterator, Generator
from contextlib import suppress
from typing import Any, Final, Generic, Self

from kvclient._connection import calls
from kvclient._connection.manager import ConnectionManager
from kvclient.api.lease import AsyncLeaseHolder, Use
from kvclient.api.watch import AsyncWatch, WatchCursor
from kvclient.errors import ClientClosed, Code, Compacted, DeadlineExceeded, FailedPrecondition, KvError, LeaseLost
from kvclient.model.arguments import Duration, to_wait_s
from kvclient.model.keys import Text, to_printable
from kvclient.model.misuse import Reminder
from kvclient.model.results import KeyValue, V
from kvclient.model.transaction import Compare, Put, TransactionBuilder
from kvclient.model.values import Codec, decode_value, encode_value
from kvclient.recipes.locks import reserved_range

logger = logging.getLogger(__name__)

_REJOIN_INTERVAL_S: Final = 1.0


class AsyncGroup(Generic[V]):
    """The asyncio version of `Group`, returned by `AsyncClient.group`."""

    def __init__(
        self, connections: ConnectionManager, name: Text, *, ttl_s: int, namespace: bytes, values: Codec[V]
    ) -> None:
        self._connections = connections
        self._range = reserved_range(name, namespace)
        self._ttl_s = ttl_s
        self._timeout_s = connections.context.timeout_s
        self._values = values
        # The members that have joined through this object and have yet to `wait_for`, with their thread or task.
        self._arrivals: dict[AsyncGroupMember, object] = {}

    def join(self, data: V | str = "", *, member_id: str | None = None) -> "AsyncGroupMember":
        """Join the group. With asyncio, use `async with` or `await`.

        The member leaves when it is released, its `with` block ends or its process dies.

        Args:
            data: What the other members see, in the client's `values` format.
            member_id: An id without `/`; random by default. A member with the same id is replaced, so that a restarted
                process need not wait for its old lease to expire.
        """
        if member_id and "/" in member_id:
            raise ValueError(f"the member id {member_id!r} contains '/', which separates the names of nested groups")
        return AsyncGroupMember(self, member_id or secrets.token_hex(8), encode_value(self._values, data))

    async def members(self) -> dict[str, V]:
        """Return each member's data by its id, in the order of joining.

        Raises:
            FailedPrecondition: If an ordinary key lies directly under the group's name.
        """
        return (await self._read(revision=0))[0]

    def watch(self) -> "AsyncGroupWatch[V]":
        """Return an iterator over the result of `members`, now and after each change."""
        return AsyncGroupWatch(self, revision=0)

    async def wait_for(self, count: int, *, timeout: Duration | None = None) -> dict[str, V]:
        """Wait until the group has at least `count` members, and return them.

        After a thread or task has joined through this object, its first wait looks at every moment since the join. A
        barrier thus opens for all who were there together, even if some have left before the others look.

        Args:
            timeout: How long to wait: 0 not at all, and None without limit.

        Raises:
            DeadlineExceeded: If there are still too few members after `timeout`.
        """
        return await self._wait_for(count, to_wait_s(timeout), caller=asyncio.current_task())

    async def _wait_for(self, count: int, timeout_s: float | None, *, caller: object) -> dict[str, V]:
        arrival = next((member for member, owner in self._arrivals.items() if owner == caller), None)
        watch = AsyncGroupWatch(self, revision=0 if arrival is None else arrival._revision)
        try:
            members = await anext(watch)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while len(members) < count:
                        members = await anext(watch)
        finally:
            await watch.close()
        if len(members) < count and arrival is not None:
            members = await self.members()  # a short wait ends before the watch has caught up with the present
        if len(members) < count:
            message = f"{to_printable(self._range.key)} has {len(members)} of {count} members after {timeout_s} s"
            endpoint = self._connections.context.endpoints[0]
            raise DeadlineExceeded(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=endpoint)
        if arrival is not None:
            self._arrivals.pop(arrival, None)
        return members

    async def _read(self, *, revision: int) -> tuple[dict[str, V], int]:
        result = await self._connections.run(calls.range_(self._range, revision=revision), self._timeout_s)
        by_arrival = sorted((kv for kv in result if not self._is_nested(kv.key)), key=lambda kv: kv.create_revision)
        return {self._id_of(kv.key): self._data_of(kv) for kv in by_arrival}, revision or result.revision

    def _is_nested(self, key: bytes) -> bool:
        """Return whether a key belongs to a longer name, such as the group `NAME/web`."""
        return b"/" in key.removeprefix(self._range.key)

    def _id_of(self, key: bytes) -> str:
        return key.removeprefix(self._range.key).decode(errors="backslashreplace")

    def _data_of(self, kv: KeyValue) -> V:
        if not kv.lease:
            message = (
                f"the key {to_printable(kv.key)} is not a member, but all keys under {to_printable(self._range.key)} "
                "are reserved for this group; choose a name that is not a prefix of other keys"
            )
            endpoint = self._connections.context.endpoints[0]
            raise FailedPrecondition(code=Code.FAILED_PRECONDITION, message=message, endpoint=endpoint)
        return decode_value(self._values, kv.key, kv.value)


class AsyncGroupMember(AsyncLeaseHolder):
    """The asyncio version of `GroupMember`. Unlike a lock, it never cancels its `async with` block."""

    _noun = "membership"

    def __init__(self, group: AsyncGroup[Any], member_id: str, data: bytes) -> None:
        super().__init__(group._connections, ttl_s=group._ttl_s, timeout_s=group._timeout_s)
        self._group = group
        self._member_id = member_id
        self._key = group._range.key + member_id.encode()
        self._data = data
        self._revision = 0
        self._rejoiner: asyncio.Task[None] | None = None  # runs for as long as this is meant to be a member
        self._loss: LeaseLost | None = None  # set if it has given up
        self._reminder = Reminder("join() was never awaited or entered, so this client did not join the group")

    @property
    def member_id(self) -> str:
        """The id under which the group lists this member."""
        return self._member_id

    @property
    def is_held(self) -> bool:
        """Whether this is a member, as far as it knows. It is False while it rejoins. Does not contact a server."""
        return super().is_held and self._require_keep_alive().key is not None

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self.acquire().__await__()
        return self

    async def __aenter__(self) -> Self:
        await self._enter_block(Use(asyncio.current_task()))
        return self

    def loss_error(self) -> LeaseLost | None:
        """Return the reason that this member could not rejoin, or None."""
        if self._loss is not None or self._rejoiner is None or self._connections.is_running(self._rejoiner):
            return self._loss
        return super().loss_error()  # the client was closed

    def _held_until(self) -> float:
        return math.inf if self.loss_error() is None else 0.0  # a member excludes nobody, so its work may go on

    async def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until this member has left for good. Return False after `timeout`, for which None means no limit."""
        self._connections.check_loop()
        if self._require_keep_alive().is_inherited or self._rejoiner is None:
            return True
        return bool((await asyncio.wait([self._rejoiner], timeout=to_wait_s(timeout)))[0])

    async def acquire(self) -> bool:
        """Join the group again after leaving it. Does nothing while this is a member.

        Raises:
            LeaseLost: If another member has taken its id and it has not been released. The next call joins.
        """
        return await super().acquire()

    async def _start(self, use: Use) -> None:
        self._reminder.dismiss()
        self._loss = None
        keep_alive = await self._start_lease()
        call = calls.put(self._key, self._data, keep_alive.lease_id)
        self._revision = (await self._connections.run_unary(call, self._timeout_s, is_idempotent=True)).revision
        keep_alive.follow(self._key)
        self._rejoiner = self._connections.spawn(self._rejoin_when_lost())
        self._group._arrivals[self] = use.caller

    async def _rejoin_when_lost(self) -> None:
        name = to_printable(self._key)
        with suppress(asyncio.CancelledError, ClientClosed):  # a stored exception would keep the client alive
            while self._loss is None:
                await (keep_alive := self._require_keep_alive()).stopped.wait()
                loss = keep_alive.lease_lost_error()
                logger.warning("rejoining the group as %s: %s", name, loss)
                await keep_alive.stop(self._timeout_s)
                if await self._rejoin({keep_alive.lease_id}):
                    logger.warning("rejoined the group as %s", name)
                else:
                    logger.warning("not rejoining the group as %s, because another member has taken that id", name)
                    self._loss = loss
                    await self._require_keep_alive().stop(self._timeout_s)

    async def _rejoin(self, own_leases: set[int]) -> bool:
        """Put the key on a new lease, retrying until that succeeds. Return False if it belongs to another member."""
        while True:
            try:
                call = calls.get(self._key)
                kv = await self._connections.run_unary(call, self._timeout_s)
                if kv is not None and kv.lease not in own_leases:
                    return False
                if not self._require_keep_alive().is_held:
                    await self._start_lease()
                own_leases.add(self.lease_id)
                is_unchanged = Compare.mod(self._key) == (kv.mod_revision if kv else 0)
                txn = TransactionBuilder[Any]().when(is_unchanged).then(Put(self._key, self._data, self.lease_id))
                if (await self._connections.run_unary(calls.transaction(txn), self._timeout_s)).succeeded:
                    self._require_keep_alive().follow(self._key)
                    return True
            except ClientClosed:
                raise
            except KvError as error:
                logger.info("cannot rejoin the group as %s yet: %s", to_printable(self._key), error)
            await asyncio.sleep(_REJOIN_INTERVAL_S)

    async def _release(self) -> None:
        self._group._arrivals.pop(self, None)
        rejoiner, self._rejoiner = self._rejoiner, None
        if rejoiner is not None and self._connections.is_running(rejoiner):
            rejoiner.cancel()
        await super()._release()


class AsyncGroupWatch(AsyncIterator[dict[str, V]], Generic[V]):
    """The asyncio version of `GroupWatch`."""

    def __init__(self, group: AsyncGroup[V], *, revision: int) -> None:
        self._group = group
        self._first_revision = revision
        self._members: dict[str, V] = {}
        self._watch: AsyncWatch | None = None
        self._is_closed = False

    async def __anext__(self) -> dict[str, V]:
        while not self._is_closed:
            try:
                await self._advance()
            except Compacted:
                self._watch, self._first_revision = None, 0
            else:
                if not self._is_closed:
                    return dict(self._members)
        raise StopAsyncIteration

    async def _advance(self) -> None:
        group = self._group
        if self._watch is None:
            self._members, revision = await group._read(revision=self._first_revision)
            cursor = WatchCursor(group._range, start_revision=revision + 1, prev_kv=False)
            self._watch = AsyncWatch(group._connections, cursor, timeout_s=group._timeout_s)
            return
        while (event := await self._watch.next()) is not None and group._is_nested(event.key):
            pass
        if event is None:
            self._is_closed = True
        elif event.kv is None:
            self._members.pop(group._id_of(event.key), None)
        else:
            self._members[group._id_of(event.key)] = group._data_of(event.kv)

    async def close(self) -> None:
        """End the iteration, waking any task that is waiting for a change."""
        self._group._connections.check_loop()
        self._is_closed = True
        if self._watch is not None:
            await self._watch.close()
