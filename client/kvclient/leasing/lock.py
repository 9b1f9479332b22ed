"""What callers hold of a lock: one holder at a time, over all programs and machines."""

import math
from contextlib import suppress

from kvclient.background import Runner
from kvclient.core import Core
from kvclient.errors import Code, Compacted, DeadlineExceeded, KvError, LeaseLost, NotAcquired, Unavailable
from kvclient.keys import Text, one, readable, to_bytes
from kvclient.leasing import queue
from kvclient.leasing.keeper import clock, repeatedly
from kvclient.leasing.lease import AsyncHolding, Holding
from kvclient.watching.cursor import Cursor
from kvclient.watching.watch import AsyncWatch

__all__ = ["AsyncLock", "Lock"]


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
        self._queue = queue.below(name)
        self._name = name
        self._value = to_bytes(value)
        self._wait_s = wait_s
        self._number = 0

    @property
    def key(self) -> bytes:
        """The key that stands for the lock: it exists for as long as the lock is held."""
        return queue.key_of(self._name, self.lease_id)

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
            number = await repeatedly(self._core, queue.enter(self.key, self._value, keeper.lease_id), self._timeout_s)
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
                view = await self._core.run_alone(queue.look(self._queue, self.key, number), self._timeout_s)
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
