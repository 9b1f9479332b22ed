"""Who holds a lock: whoever has the oldest key below its name. No I/O.

The recipe is that of etcd's own clients, so that all of them queue together: everyone who wants NAME creates the key
``NAME/ID`` with his lease, ID being the lease's in hexadecimal. The revision that created the key is his number. He
waits for the one just before him alone, so that one who goes wakes one who waits; and he holds the lock at a moment
when his key is there and none before it is. A key ends with its lease: the dead leave the queue.

The number is the lock's **fencing token**: of two holders the later one has the higher one, always.

What callers hold of a lock: one holder at a time, over all programs and machines.

What callers hold of an election: a lock whose holder says something about himself.
"""

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

from kvproto.etcd import rpc_pb2 as rpc

from kvclient._bridge import Runner
from kvclient._calls import Call, key_value
from kvclient._connection import Core
from kvclient.errors import (
    ClientClosed,
    ClusterChanged,
    Code,
    Compacted,
    DeadlineExceeded,
    KvError,
    LeaseLost,
    NotAcquired,
    Unavailable,
)
from kvclient.keys import Interval, Text, one, readable, starting_with, to_bytes
from kvclient.lease import AsyncHolding, Holding, clock, repeatedly
from kvclient.results import KeyValue
from kvclient.watch import AsyncWatch, Cursor

__all__ = [
    "AsyncElection",
    "AsyncLeaders",
    "AsyncLeadership",
    "AsyncLock",
    "Election",
    "Leaders",
    "Leadership",
    "Lock",
    "View",
    "announce",
    "below",
    "enter",
    "key_of",
    "look",
    "oldest",
]

TXN = "/etcdserverpb.KV/Txn"


@dataclass(frozen=True, slots=True)
class View:
    """The queue at ``revision``: one's own ``number``, 0 if the key is gone, and who is before it, if anyone."""

    number: int
    before: KeyValue | None
    revision: int


def below(name: Text) -> Interval:
    """Where the keys of all who want it lie."""
    if not name:
        raise ValueError("a lock needs a name: without one every key of the store would stand in its queue")
    return starting_with(to_bytes(name) + b"/")


def key_of(name: Text, lease_id: int) -> bytes:
    """The key of whoever has this lease."""
    return below(name).key + b"%x" % lease_id


def enter(key: bytes, value: bytes, lease_id: int) -> Call[int]:
    """Join the queue, unless that was done already; returns the number."""

    def read(response: rpc.TxnResponse) -> int:
        if response.succeeded:
            return response.header.revision
        return response.responses[0].response_range.kvs[0].create_revision

    put = rpc.PutRequest(key=key, value=value, lease=lease_id)
    request = rpc.TxnRequest(
        compare=[rpc.Compare(key=key, target="CREATE", result="EQUAL", create_revision=0)],
        success=[rpc.RequestOp(request_put=put)],
        failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key))],
    )
    return Call(TXN, request, rpc.TxnResponse, read, is_read=False)


def look(queue: Interval, key: bytes, number: int) -> Call[View]:
    """The queue from one's own place in it, at one revision."""

    def read(response: rpc.TxnResponse) -> View:
        own, before = (answer.response_range.kvs for answer in response.responses)
        return View(
            number=number if own and own[0].create_revision == number else 0,
            before=key_value(before[0]) if before else None,
            revision=response.header.revision,
        )

    before = _by_age(queue, "DESCEND")
    before.max_create_revision = number - 1
    request = rpc.TxnRequest(
        success=[
            rpc.RequestOp(request_range=rpc.RangeRequest(key=key)),
            rpc.RequestOp(request_range=before),
        ]
    )
    return Call(TXN, request, rpc.TxnResponse, read, is_read=True)


def oldest(queue: Interval) -> Call[tuple[KeyValue | None, int]]:
    """Who holds it, if anyone, and at which revision that was so."""

    def read(response: rpc.RangeResponse) -> tuple[KeyValue | None, int]:
        return (key_value(response.kvs[0]) if response.kvs else None), response.header.revision

    return Call("/etcdserverpb.KV/Range", _by_age(queue, "ASCEND"), rpc.RangeResponse, read, is_read=True)


def announce(key: bytes, value: bytes, lease_id: int, number: int) -> Call[bool]:
    """Another value for one's key, if it is still the same one."""

    def read(response: rpc.TxnResponse) -> bool:
        return response.succeeded

    request = rpc.TxnRequest(
        compare=[rpc.Compare(key=key, target="CREATE", result="EQUAL", create_revision=number)],
        success=[rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease_id))],
    )
    return Call(TXN, request, rpc.TxnResponse, read, is_read=False)


def _by_age(queue: Interval, order: str) -> rpc.RangeRequest:
    return rpc.RangeRequest(
        key=queue.key,
        range_end=queue.range_end,
        sort_target=rpc.RangeRequest.CREATE,
        sort_order=order,
        limit=1,
    )


class AsyncLock(AsyncHolding):
    """Only one program holds the lock at a time. The ``async with`` block begins as soon as this one does.

        async with client.lock("nightly-report", ttl=10) as lock:
            await write_report(token=lock.fencing_token)

    Where the lock is lost, because nobody could keep its lease alive, the block is cancelled, and ``LeaseLost`` is
    raised after it. Entering raises ``NotAcquired`` if ``wait`` seconds were not enough.
    """

    def __init__(
        self, core: Core, name: Text, *, ttl_s: int, wait_s: float | None, timeout_s: float, value: Text = b""
    ) -> None:
        super().__init__(core, ttl_s=ttl_s, timeout_s=timeout_s)
        self._queue = below(name)
        self._name = name
        self._value = to_bytes(value)
        self._wait_s = wait_s
        self._number = 0

    @property
    def key(self) -> bytes:
        """The key that stands for the lock: it exists for as long as the lock is held."""
        return key_of(self._name, self.lease_id)

    @property
    def fencing_token(self) -> int:
        """Grows from holder to holder. Hand it over with every request to what the lock guards, and have requests
        refused there whose token is lower than one seen before: they are from somebody who had lost the lock.
        """
        if not self._number:
            raise RuntimeError("the lock is not held yet: use it in a with block")
        return self._number

    async def begin(self) -> None:
        """Joins the queue and waits for its end. Raises a ``KvError``."""
        keeper = await self._begin_lease()
        try:
            number = await repeatedly(self._core, enter(self.key, self._value, keeper.lease_id), self._timeout_s)
            if keeper.is_lost:
                raise keeper.error()
            await keeper.while_held(self._wait_for_turn(number))
        except BaseException:
            await self.end()  # deletes the key, and makes a put that is still in flight fail
            raise
        self._number = number

    async def _wait_for_turn(self, number: int) -> None:
        until = math.inf if self._wait_s is None else clock() + self._wait_s
        while True:
            try:
                view = await self._core.run_alone(look(self._queue, self.key, number), self._timeout_s)
            except (Unavailable, DeadlineExceeded):
                if clock() >= until:
                    raise
                continue  # the place in the queue stays for as long as the lease lives
            if not view.number:
                raise self._error(LeaseLost, Code.NOT_FOUND, f"{readable(self.key)} was deleted")
            if view.before is None:
                return
            if clock() >= until:
                text = f"after {self._wait_s} s it is held, or waited for, by {readable(view.before.key)}"
                raise self._error(NotAcquired, Code.DEADLINE_EXCEEDED, text)
            await self._until_deleted(view.before.key, since=view.revision, until=until)

    async def _until_deleted(self, key: bytes, *, since: int, until: float) -> None:
        """Or until it is time. May come back too early."""
        cursor = Cursor(one(key), start_revision=since + 1, prev_kv=False, puts=False)
        with suppress(Compacted, Unavailable, DeadlineExceeded):
            async with AsyncWatch(self._core, cursor, timeout_s=self._timeout_s) as watch:
                await watch.next(timeout=None if until == math.inf else until - clock())

    def _error(self, kind: type[KvError], code: Code, text: str) -> KvError:
        return kind(code=code, text=f"{readable(to_bytes(self._name))}: {text}", endpoint=self._core.shell.endpoints[0])


class Lock(Holding):
    """Only one program holds the lock at a time. The ``with`` block begins as soon as this one does.

        with client.lock("nightly-report", ttl=10) as lock:
            write_report(token=lock.fencing_token)

    No thread can be stopped from outside: ask ``is_held`` before each step that counts on it. Where the lock was lost,
    because nobody could keep its lease alive, ``LeaseLost`` is raised at the block's end. Entering raises
    ``NotAcquired`` if ``wait`` seconds were not enough.
    """

    _holding: AsyncLock

    def __init__(self, lock: AsyncLock, run: Runner) -> None:
        super().__init__(run)
        self._holding = lock

    @property
    def key(self) -> bytes:
        """The key that stands for the lock: it exists for as long as the lock is held."""
        return self._holding.key

    @property
    def fencing_token(self) -> int:
        """Grows from holder to holder. Hand it over with every request to what the lock guards, and have requests
        refused there whose token is lower than one seen before: they are from somebody who had lost the lock.
        """
        return self._holding.fencing_token


class AsyncElection:
    """One leader at a time among all who campaign for a name, and everybody can see who it is.

    election = client.election("scheduler", ttl=10)
    async with election.campaign("10.0.0.7:8080") as leadership:
        await schedule(token=leadership.fencing_token)
    """

    def __init__(self, core: Core, name: Text, *, ttl_s: int, timeout_s: float) -> None:
        self._core = core
        self._name = name
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._queue = below(name)

    def campaign(self, value: Text, *, wait: float | None = None) -> "AsyncLeadership":
        """The leadership, to be entered; ``value`` is what others see of the leader. ``wait``: see ``AsyncLock``."""
        return AsyncLeadership(
            self._core, self._name, ttl_s=self._ttl_s, wait_s=wait, timeout_s=self._timeout_s, value=value
        )

    async def leader(self) -> KeyValue | None:
        """The present leader: its key, and the value that it campaigned with. None if nobody campaigns."""
        leader, _ = await self._core.run_alone(oldest(self._queue), self._timeout_s)
        return leader

    def observe(self) -> "AsyncLeaders":
        """An iterator over the leaders: the present one first, then each new one; None while nobody leads.

        Where the leader changes faster than they are taken, some are left out, but never the last.
        """
        return AsyncLeaders(self._core, self._queue, timeout_s=self._timeout_s)


class AsyncLeadership(AsyncLock):
    """An ``AsyncLock`` with a value that others see."""

    async def proclaim(self, value: Text) -> None:
        """Change the value that others see of the leader. Raises ``LeaseLost`` if somebody else leads by now."""
        call = announce(self.key, to_bytes(value), self.lease_id, self.fencing_token)
        keeper = self._held()
        with suppress(ClusterChanged):  # reported as the loss of the leadership
            if await repeatedly(self._core, call, self._timeout_s, cluster_id=keeper.cluster_id):
                return
        raise keeper.error()


class AsyncLeaders:
    """What ``AsyncElection.observe`` gives: an iterator that goes on until it is closed, or garbage."""

    def __init__(self, core: Core, interval: Interval, *, timeout_s: float) -> None:
        self._core = core
        self._interval = interval
        self._timeout_s = timeout_s
        self._watch: AsyncWatch | None = None
        self._cluster_id = 0
        self._seen = False
        self._leader: KeyValue | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyValue | None:
        while True:
            if self._watch is not None and not await self._has_changed(self._watch):
                raise StopAsyncIteration
            call = oldest(self._interval)
            leader, revision = await self._core.run_alone(call, self._timeout_s, cluster_id=self._cluster_id)
            self._cluster_id = self._core.shell.cluster.id
            if self._watch is None:
                cursor = Cursor(self._interval, start_revision=revision + 1, prev_kv=False)
                self._watch = AsyncWatch(self._core, cursor, timeout_s=self._timeout_s)
            if leader != self._leader or not self._seen:
                self._leader, self._seen = leader, True
                return leader

    async def close(self) -> None:
        """End the iteration, also in another task that waits for the next leader."""
        if self._watch is not None:
            await self._watch.close()

    async def _has_changed(self, watch: AsyncWatch) -> bool:
        """Waits for any change of the queue; False if there will be none."""
        try:
            event = await watch.next()
        except Compacted:
            self._watch = None
            return True
        while watch.take() is not None:
            pass  # one look is enough for all of them
        return event is not None


class Election:
    """One leader at a time among all who campaign for a name, and everybody can see who it is.

    election = client.election("scheduler", ttl=10)
    with election.campaign("10.0.0.7:8080") as leadership:
        schedule(token=leadership.fencing_token)
    """

    def __init__(self, election: AsyncElection, run: Runner) -> None:
        self._election = election
        self._run = run

    def campaign(self, value: Text, *, wait: float | None = None) -> "Leadership":
        """The leadership, to be entered; ``value`` is what others see of the leader. ``wait``: see ``Lock``."""
        return Leadership(self._election.campaign(value, wait=wait), self._run)

    def leader(self) -> KeyValue | None:
        """The present leader: its key, and the value that it campaigned with. None if nobody campaigns."""
        return self._run(self._election.leader())

    def observe(self) -> "Leaders":
        """An iterator over the leaders: the present one first, then each new one; None while nobody leads.

        Where the leader changes faster than they are taken, some are left out, but never the last.
        """
        return Leaders(self._election.observe(), self._run)


class Leadership(Lock):
    """A ``Lock`` with a value that others see."""

    _holding: AsyncLeadership

    def __init__(self, leadership: AsyncLeadership, run: Runner) -> None:
        super().__init__(leadership, run)
        self._holding = leadership

    def proclaim(self, value: Text) -> None:
        """Change the value that others see of the leader. Raises ``LeaseLost`` if somebody else leads by now."""
        self._run(self._holding.proclaim(value))


class Leaders:
    """What ``Election.observe`` gives: an iterator that goes on until it is closed, or garbage."""

    def __init__(self, leaders: AsyncLeaders, run: Runner) -> None:
        self._leaders = leaders
        self._run = run

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> KeyValue | None:
        found, leader = self._run(self._next())
        if not found:
            raise StopIteration
        return leader

    def close(self) -> None:
        """End the iteration, also in another thread that waits for the next leader."""
        with suppress(ClientClosed):
            self._run(self._leaders.close())

    async def _next(self) -> tuple[bool, KeyValue | None]:
        async for leader in self._leaders:
            return True, leader
        return False, None
