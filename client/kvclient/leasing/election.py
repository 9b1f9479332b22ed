"""What callers hold of an election: a lock whose holder says something about himself."""

from contextlib import suppress
from typing import Self

from kvclient.background import Runner
from kvclient.core import Core
from kvclient.errors import ClientClosed, ClusterChanged, Compacted
from kvclient.keys import Interval, Text, to_bytes
from kvclient.leasing import queue
from kvclient.leasing.keeper import repeatedly
from kvclient.leasing.lock import AsyncLock, Lock
from kvclient.results import KeyValue
from kvclient.watching.cursor import Cursor
from kvclient.watching.watch import AsyncWatch

__all__ = ["AsyncElection", "AsyncLeaders", "AsyncLeadership", "Election", "Leaders", "Leadership"]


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
        self._queue = queue.below(name)

    def campaign(self, value: Text, *, wait: float | None = None) -> "AsyncLeadership":
        """The leadership, to be entered; ``value`` is what others see of the leader. ``wait``: see ``AsyncLock``."""
        return AsyncLeadership(
            self._core, self._name, ttl_s=self._ttl_s, wait_s=wait, timeout_s=self._timeout_s, value=value
        )

    async def leader(self) -> KeyValue | None:
        """The present leader: its key, and the value that it campaigned with. None if nobody campaigns."""
        leader, _ = await self._core.run_alone(queue.oldest(self._queue), self._timeout_s)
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
        call = queue.announce(self.key, to_bytes(value), self.lease_id, self.fencing_token)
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
            call = queue.oldest(self._interval)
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
