"""What the jobs of one client, and of one process, have in common: renewals, and the blame for a death."""

import asyncio
import math
import threading
import weakref
from collections import deque
from contextlib import suppress
from typing import Final, Protocol, cast

from kvclient._connection.manager import ConnectionManager, Dispatcher
from kvclient._connection.process import objects_to_reset_after_fork
from kvclient.api.lease import clock

_CONCURRENT_S: Final = 10.0  # a worker that had several jobs at once this recently is likely to again


class Claim(Protocol):
    """A job that is held, or a request for one.

    Attributes:
        renew_at: When to call `renew`.
        late_at: From when on it is uncertain that the claim lasts.
    """

    renew_at: float
    late_at: float

    async def renew(self) -> None:
        """Extend the claim, and set the next `renew_at` before the first wait. Raises no `KvError`."""

    async def release_at_close(self) -> None:
        """Return the job. Raises no `KvError`."""


class Worker:
    """The claims that would die together: those of a process's blocking clients, or of all asyncio clients of a loop.

    It decides which claim is liable for a death, and lets suspects run alone (see `kvstore.state.operations.queue`).
    Thread-safe.

    Attributes:
        liable: The claim that the cluster was told is the only one. That is taken back before another job starts.
    """

    def __init__(self) -> None:
        self.reset_after_fork()
        objects_to_reset_after_fork.add(self)

    def reset_after_fork(self) -> object:
        """Forget all claims, and return them."""
        inherited = vars(self).copy()
        self.lock = threading.RLock()  # a signal handler may re-enter
        self._claims: set[Claim] = set()
        self._draining_for: set[Claim] = set()  # those that have found a suspect
        self._exclusive: Claim | None = None
        self._concurrent_until = -math.inf
        self._late_at = math.inf  # no claim is late before this
        self.liable: Claim | None = None
        return inherited

    def admit(self, claim: Claim) -> bool:
        """Add a claim that is about to ask for a job, unless a suspect runs or others wait to take one."""
        with self.lock:
            wants_suspect = claim in self._draining_for
            if self._exclusive is not None or (self._draining_for and not wants_suspect):
                return False
            if self._claims:
                self._concurrent_until = clock() + _CONCURRENT_S
            elif wants_suspect:
                self._exclusive = self.liable = claim
            elif clock() >= self._concurrent_until:  # otherwise each job would cost a step to take that back
                self.liable = claim
            self._claims.add(claim)
            return True

    @property
    def is_idle(self) -> bool:
        """Whether there is no claim."""
        return not self._claims

    @property
    def has_several(self) -> bool:
        """Whether there is more than one claim."""
        return len(self._claims) > 1

    def note_held(self, claim: Claim) -> None:
        """Record that a claim has got a job."""
        with self.lock:
            self._late_at = min(self._late_at, claim.late_at)

    def late_claims(self) -> list[Claim]:
        """Return the claims that have missed their renewals, as when a job has blocked the event loop."""
        if (now := clock()) < self._late_at:
            return []
        with self.lock:
            claims = self._claims.copy()
            self._late_at = min((claim.late_at for claim in claims), default=math.inf)
        return [claim for claim in claims if claim.late_at <= now]

    def is_exclusive(self, claim: Claim) -> bool:
        """Return whether no other claim is admitted while this one lasts."""
        return self._exclusive is claim

    def end_exclusion(self, claim: Claim) -> None:
        """Admit others beside a claim."""
        with self.lock:
            if self._exclusive is claim:
                self._exclusive = None

    def end_liability(self, claim: Claim) -> None:
        """Record that the cluster no longer takes a claim for the only one."""
        with self.lock:
            if self.liable is claim:
                self.liable = None

    def set_draining(self, claim: Claim, *, is_draining: bool) -> None:
        """Say whether a claim waits for the others to end, to take a suspect."""
        with self.lock:
            (self._draining_for.add if is_draining else self._draining_for.discard)(claim)

    def remove(self, claim: Claim) -> None:
        """Forget a claim that has ended, or got no job."""
        with self.lock:
            self._claims.discard(claim)
            self.end_exclusion(claim)
            self.end_liability(claim)


_PROCESS_WORKER: Final = Worker()
_LOOP_WORKERS: "Final[weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Worker]]" = weakref.WeakKeyDictionary()


def _worker_of_running_loop() -> Worker:
    loop = asyncio.get_running_loop()
    if (worker := _LOOP_WORKERS.get(loop)) is None:
        with _PROCESS_WORKER.lock:
            for closed in [each for each in _LOOP_WORKERS if each.is_closed()]:
                del _LOOP_WORKERS[closed]  # a job that was never ended refers to its loop
            worker = _LOOP_WORKERS[loop] = Worker()
    return worker


class Claims:
    """Renews the claims of one client, and releases them when it closes. The coroutines run on the client's loop.

    Args:
        worker: None for that of the event loop on which the client is used.

    Attributes:
        interrupted: The queue and id of each job that this client has released after a cancellation.
    """

    def __init__(self, connections: ConnectionManager, worker: Worker | None) -> None:
        self._connections = weakref.proxy(connections)  # which refers to this object
        self._worker = worker
        self.interrupted: deque[tuple[bytes, int]] = deque(maxlen=10_000)
        self.is_closed = False
        self.reset_after_fork()
        objects_to_reset_after_fork.add(self)

    @classmethod
    def of(cls, connections: ConnectionManager, dispatcher: Dispatcher) -> "Claims":
        """Return the claims of a client."""
        with _PROCESS_WORKER.lock:
            if connections.claims is None:
                connections.claims = cls(connections, None if dispatcher is connections else _PROCESS_WORKER)
        return cast("Claims", connections.claims)

    @property
    def worker(self) -> Worker:
        """The worker that new claims belong to."""
        return self._worker or _worker_of_running_loop()

    def reset_after_fork(self) -> object:
        """Leave the claims to the parent process."""
        inherited = vars(self).copy()
        self._claims: dict[Claim, Worker] = {}
        self._renewer: asyncio.Task[None] | None = None
        self._wake_at = math.inf
        return inherited

    def __contains__(self, claim: Claim) -> bool:
        return claim in self._claims

    def admit(self, claim: Claim) -> bool:
        """Add a claim if `Worker.admit` does."""
        worker = self.worker
        if is_admitted := worker.admit(claim):
            self._claims[claim] = worker
        return is_admitted

    def remove(self, claim: Claim) -> None:
        """Stop renewing a claim."""
        if (worker := self._claims.pop(claim, None)) is not None:
            worker.remove(claim)

    def note_held(self, claim: Claim) -> bool:
        """Record that a claim has got a job. Return whether `restart_renewer` must be called for it."""
        self.worker.note_held(claim)
        return claim.renew_at < self._wake_at or not self._connections.is_running(self._renewer)

    async def restart_renewer(self) -> None:
        """Renew each claim when it is due, for as long as there are any."""
        if self._renewer is not None and self._connections.is_running(self._renewer):
            self._renewer.cancel()
        self._renewer = self._connections.spawn(self._renew_when_due())

    async def _renew_when_due(self) -> None:
        with suppress(asyncio.CancelledError):  # otherwise the task keeps a traceback that holds connections
            while True:
                self._wake_at = math.inf  # before looking, because another thread may add a claim right after that
                self._wake_at = min((claim.renew_at for claim in self._claims.copy()), default=math.inf)
                if self._wake_at == math.inf:
                    return
                await asyncio.sleep(self._wake_at - clock())
                until = max(clock(), self._wake_at)
                for claim in self._claims.copy():
                    if claim.renew_at <= until:
                        claim.renew_at = math.inf  # the task has yet to set it
                        self._connections.spawn(claim.renew())
                await asyncio.sleep(0)

    async def renew_late(self) -> None:
        """Renew those of `Worker.late_claims` that are this client's."""
        now = clock()
        await asyncio.gather(*(claim.renew() for claim in self._claims.copy() if claim.late_at <= now))

    async def release_all(self) -> None:
        """Return the jobs to their queues, because the client closes."""
        self.is_closed = True
        claims = self._claims.copy()
        try:
            if claims:
                await asyncio.gather(*(claim.release_at_close() for claim in claims))
        finally:
            for claim in claims:
                self.remove(claim)
