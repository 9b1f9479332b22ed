"""Turns the replica's passive interface into coroutines that the API handlers can await.

`ClientRequests` passes each request to the replica, wakes the node loop, and waits on a future. The node loop later
completes that future through `deliver_to_clients`.

Both the server and the simulator run this module, so it reads no clock and uses only the running event loop.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import TypeVar, assert_never

from google.protobuf.message import Message as Response
from kvproto.command_pb2 import Entry

from kvstore.api.backend import Listeners, SessionResultsCallback
from kvstore.api.errors import (
    CannotApply,
    LeadershipLost,
    NoLeader,
    NotProposed,
    TooManyRequests,
    write_rejection_to_error,
)
from kvstore.replica.config import Overloaded
from kvstore.replica.leadership.health import Serves
from kvstore.replica.membership.changes import Change, ChangeOutcome
from kvstore.replica.replica import Replica
from kvstore.replica.requests.write_queue import Write
from kvstore.replica.steps import (
    ClientResponse,
    LeaseAgeResult,
    LeasesRenewed,
    MembershipResult,
    ReadAllowed,
    SessionReady,
    SessionResults,
    WriteApplied,
)
from kvstore.state.results import Rejection, Result

T = TypeVar("T")


class _PendingRequests(dict[Hashable, "asyncio.Future[T]"]):
    """The futures of waiting calls, by request id or by `Write`. A result is dropped if no call waits for it."""

    async def wait(self, request_id: int, *, cancel: Callable[[int], object] = lambda _request_id: None) -> T:
        """Wait for the result of a request. If the wait fails or is cancelled, call `cancel` with the request's id."""
        self[request_id] = asyncio.get_running_loop().create_future()
        try:
            return await self[request_id]
        except BaseException:
            cancel(request_id)
            raise
        finally:
            del self[request_id]

    def resolve(self, request: Hashable, result: T) -> None:
        future = self.get(request)
        if future is not None and not future.done():
            future.set_result(result)

    def fail_all(self, make_error: Callable[[], Exception]) -> None:
        for future in self.values():
            if not future.done():
                future.set_exception(make_error())


class ClientRequests:
    """The methods of `kvstore.api.backend.Backend` that send requests to the replica.

    The server and the simulator each have a subclass that implements the rest of `Backend`.

    Args:
        replica: Holds the requests in its queues until the next iteration of the node loop.
        wake_loop: Called with the number of requests that have just been queued.

    Attributes:
        failed_writes: Number of proposals that were refused, withdrawn, or left with an unknown outcome.
    """

    def __init__(self, replica: Replica, *, wake_loop: Callable[[int], None]) -> None:
        self.replica = replica
        self._wake_loop = wake_loop
        self.failed_writes = 0
        self.has_caught_up = False
        self.cannot_apply = ""
        self.cannot_apply_listeners = Listeners()

        self._writes: _PendingRequests[Result] = _PendingRequests()
        self._reads: _PendingRequests[None] = _PendingRequests()
        self._renewals: _PendingRequests[Mapping[int, int]] = _PendingRequests()
        self._lease_ages: _PendingRequests[int | None] = _PendingRequests()
        self._session_opens: _PendingRequests[int] = _PendingRequests()
        self._member_changes: _PendingRequests[ChangeOutcome] = _PendingRequests()
        self._session_callbacks: dict[int, SessionResultsCallback] = {}

        self._may_have_write_capacity = asyncio.Event()  # makes `submit_writes` try again

    def report_watches(self, *, has_watches: bool) -> None:
        """Say whether anyone watches on this node."""
        self.replica.watching.report(has_watches=has_watches)

    # Writes from clients that have no session, such as etcdctl

    async def write(self, entry: Entry) -> Response:
        """Replicate `entry` and return its etcd response, or raise `ApiError`."""
        (result,) = await self.write_all([entry])
        if isinstance(result, Rejection):
            raise write_rejection_to_error(result)
        assert isinstance(result, Response), f"unexpected result of a client write: {result}"
        return result

    async def write_all(self, entries: Sequence[Entry]) -> Sequence[Result]:
        """Replicate `entries`, wait until all are applied here, and return their results in order.

        Raises:
            TooManyRequests: If the node is overloaded.
            asyncio.CancelledError: If the call is cancelled, and an entry may already have been proposed.
            NotProposed: If the call is cancelled before any entry was proposed. This tells a client that timed out that
                a retry is safe.
            NoLeader: In place of `NotProposed`, if the node knows no leader.
        """
        tracker = self.replica.writes
        futures = self._writes
        create_future = asyncio.get_running_loop().create_future
        writes: list[Write] = []
        try:
            for write in map(tracker.add, entries):
                writes.append(write)
                futures[write] = create_future()
            self._wake_loop(len(entries))
            return [await futures[write] for write in writes]
        except (Overloaded, asyncio.CancelledError) as error:
            self.failed_writes += len(entries)
            unproposed = [tracker.cancel(write) for write in reversed(writes)]
            if isinstance(error, Overloaded):
                raise TooManyRequests from None
            if all(unproposed):
                if self.replica.status().leader is None:
                    raise NoLeader from None
                raise NotProposed from None
            raise
        finally:
            for write in writes:
                del futures[write]

    def after_abandoned_writes(self, callback: Callable[[], None]) -> None:
        """Call `callback` once every write that has been abandoned so far has been applied or lost.

        A write is abandoned when its call is cancelled or its session is detached.
        """
        self.replica.writes.abandoned.when_settled(callback)

    # Writes from clients that have their own session, such as kvclient

    async def open_session(self, token_hash: bytes, *, is_transient: bool = False, replaces: int = 0) -> int:
        """Replicate a new session and return its id. The arguments are those of the command `OpenRetrySession`."""
        if self.cannot_apply:
            raise CannotApply(self.cannot_apply)
        request_id = self.replica.writes.open_session(token_hash, is_transient=is_transient, replaces=replaces)
        self._wake_loop(1)
        return await self._session_opens.wait(request_id)

    def attach_session(self, session: int, callback: SessionResultsCallback) -> None:
        """Deliver the session's results to `callback`, replacing any earlier callback."""
        self._session_callbacks[session] = callback
        self.replica.writes.attach(session)

    async def submit_writes(self, session: int, entries: Sequence[Entry]) -> None:
        """Queue the writes of an attached session, waiting while the replica is overloaded."""
        while True:
            try:
                self.replica.writes.submit(session, entries)
            except Overloaded:
                self._may_have_write_capacity.clear()
                await self._may_have_write_capacity.wait()
            else:
                self._wake_loop(len(entries))
                return

    def withdraw_write(self, session: int, sequence: int) -> bool:
        """Withdraw the session's write number `sequence` if it was never proposed. Return whether it was withdrawn."""
        is_withdrawn = self.replica.writes.withdraw(session, sequence)
        if is_withdrawn:
            self.failed_writes += 1
        return is_withdrawn

    def detach_session(self, session: int, callback: SessionResultsCallback) -> None:
        """Stop delivering the session's results, unless `callback` was already replaced."""
        if self._session_callbacks.get(session) == callback:
            del self._session_callbacks[session]
            self.replica.writes.detach(session)

    # Reads, lease renewals and membership changes

    async def wait_for_read_index(self) -> None:
        """Wait until the local store is current enough for a linearizable read.

        Raises:
            TooManyRequests: If the node is overloaded.
            ApiError: If the node cannot apply, or has found its state corrupt.
        """
        if self.cannot_apply:
            raise CannotApply(self.cannot_apply)
        request_id = self._start_request(self.replica.read)
        await self._reads.wait(request_id, cancel=self.replica.cancel_read)
        self.has_caught_up = True

    def keep_alive(self, lease_ids: Sequence[int], *, is_urgent: bool = False) -> Awaitable[Mapping[int, int]]:
        """Renew leases. The result is described at `Backend.keep_alive`.

        On a node with many clients, most requests are renewals. This method therefore returns a future instead of being
        a coroutine, so that a renewal needs no asyncio task.

        Raises:
            TooManyRequests: If the node is overloaded.
        """
        was_due_at = self.replica.renewals_due_at
        try:
            request_id = self.replica.keep_alive(lease_ids, is_urgent=is_urgent)
        except Overloaded:
            raise TooManyRequests from None
        if self.replica.renewals_due_at < was_due_at:
            self._wake_loop(1)
        renewed = asyncio.get_running_loop().create_future()
        self._renewals[request_id] = renewed
        renewed.add_done_callback(partial(self._forget_renewal, request_id))
        return renewed

    def _forget_renewal(self, request_id: int, _renewed: object) -> None:
        del self._renewals[request_id]
        self.replica.cancel_keep_alive(request_id)

    async def lease_age_ms(self, lease_id: int) -> int | None:
        """Ask the leader for the age of a delegated lease. The result is described at `Backend.lease_age_ms`.

        Raises:
            TooManyRequests: If the node is overloaded.
        """
        queries = self.replica.lease_ages
        request_id = self._start_request(lambda: queries.add(lease_id))
        return await self._lease_ages.wait(request_id, cancel=queries.cancel)

    async def change_members(self, change: Change) -> ChangeOutcome:
        """Send `change` to the leader, and wait until it is in effect or refused.

        Raises:
            TooManyRequests: If too many changes are pending.
        """
        request_id = self._start_request(lambda: self.replica.membership.request(change))
        return await self._member_changes.wait(request_id, cancel=self.replica.membership.cancel)

    def _start_request(self, start: Callable[[], int]) -> int:
        """Call `start` to queue a request in the replica, wake the loop, and return the request's id.

        Raises:
            TooManyRequests: If the replica is overloaded.
        """
        try:
            request_id = start()
        except Overloaded:
            raise TooManyRequests from None
        self._wake_loop(1)
        return request_id

    # Completing the requests

    def deliver_to_clients(self, responses: Sequence[ClientResponse]) -> None:
        """Pass each of the replica's responses to the call or session that waits for it."""
        for response in responses:
            match response:
                # The patterns for the two most frequent responses capture no fields, because capturing is slower.
                case WriteApplied():
                    result = response.result
                    # etcd's clients recognize only etcd's errors, so report an unknown outcome as `LeadershipLost`.
                    if type(result) is Rejection and result.outcome_unknown:
                        self.failed_writes += 1
                        lost = LeadershipLost()
                        result = Rejection(lost.code, lost.message, outcome_unknown=True)
                    self._writes.resolve(response.write, result)
                case ReadAllowed():
                    self._reads.resolve(response.request_id, None)
                case LeasesRenewed(request_id, ttls_s):
                    self._renewals.resolve(request_id, ttls_s)
                case LeaseAgeResult(request_id, age_ms):
                    self._lease_ages.resolve(request_id, age_ms)
                case MembershipResult(request_id, outcome):
                    self._member_changes.resolve(request_id, outcome)
                case SessionReady(request_id, session):
                    self._session_opens.resolve(request_id, session)
                case SessionResults(session, results):
                    callback = self._session_callbacks.get(session)
                    if callback is not None:
                        callback(results)
                case _:
                    assert_never(response)
        self._may_have_write_capacity.set()

    def _follow_health(self) -> None:
        """Update `cannot_apply`. If the node has just become unable to apply, fail the waiting reads and streams.

        Writes keep waiting, because they may still be decided.
        """
        health = self.replica.health.status
        could_apply = not self.cannot_apply
        self.cannot_apply = "" if health.serves is Serves.EVERYTHING else health.reason
        if self.cannot_apply and could_apply:
            self._reads.fail_all(partial(CannotApply, self.cannot_apply))
            self.cannot_apply_listeners.notify()
