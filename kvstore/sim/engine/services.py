"""Client request handling in a simulated node, in place of the server's gRPC services.

A `Call` is one attempt of a client's request, with an id of its own. The replica assigns a separate *request id* to
a request that it accepts, and includes that id in the response.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, assert_never, cast

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.lock_pb2 import LockRequest, UnlockRequest
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest
from kvproto.status import Code

from kvstore.api.backend import Backend, HeaderFields, NodeLimits
from kvstore.api.concurrency import LockService, WaitQueues
from kvstore.api.errors import ApiError
from kvstore.api.kv import KvService
from kvstore.api.lease import LeaseService
from kvstore.api.method import Context
from kvstore.api.watch import WatchService
from kvstore.configuration.changes import Change, ChangeOutcome
from kvstore.replica.config import Overloaded
from kvstore.replica.replica import Replica
from kvstore.replica.steps import (
    ClientResponse,
    LeasesRenewed,
    MembershipResult,
    ReadAllowed,
    SessionReady,
    SessionResults,
    WriteApplied,
    WriteFailed,
    WriteOutcome,
)
from kvstore.sim.checkers.state import StateChecker
from kvstore.sim.engine.events import Call, MachineId, Reply
from kvstore.sim.engine.scheduler import PostCallback, SimulatedEventLoop
from kvstore.sim.linearizability.history import Failed, Unknown
from kvstore.state.errors import RequestRejected
from kvstore.state.put_batch import split_result
from kvstore.state.results import Rejection, RetrySessionOpened
from kvstore.state.store import Store


class RequestHandler:
    """Passes client calls to one process's replica, and reports requests and responses to the checker.

    Serializable reads complete at once, linearizable reads when the replica allows them, writes when they are applied
    locally, and lease renewals when the leader responds.
    """

    def __init__(self, machine_id: MachineId, replica: Replica, store: Store, checker: StateChecker) -> None:
        self._machine_id = machine_id
        self._replica = replica
        self._store = store
        self._checker = checker
        self._waiting: dict[Call, int | None] = {}
        """Calls that await a response. The value is the request id for a write without a session, and else None."""
        self._writes: dict[int, Call] = {}
        self._session_writes: dict[tuple[int, int], list[Call]] = {}  # by (session, sequence number)
        self._session_opens: dict[int, Call] = {}
        self._reads: dict[int, Call] = {}
        self._renewals: dict[int, Call] = {}
        self._membership_changes: dict[int, Callable[[ChangeOutcome | None], None]] = {}

    def request_change(self, change: Change, respond: Callable[[ChangeOutcome | None], None]) -> int:
        """Start a membership change and return its request id. `respond` gets None if the outcome is unknown."""
        request_id = self._replica.membership.request(change)
        self._membership_changes[request_id] = respond
        return request_id

    def cancel_change(self, request_id: int) -> None:
        """Give up on a membership change, unless it has been answered."""
        if request_id in self._membership_changes:
            self._replica.membership.cancel(request_id)
            self._membership_changes.pop(request_id)(None)

    def register(self, call: Call) -> None:
        """Record a call on arrival, so that it fails if the process crashes before `handle`."""
        self._waiting[call] = None

    def handle(self, call: Call) -> None:
        """Submit a registered call to the replica."""
        try:
            match request := call.request:
                case Entry() if request.session:
                    self._submit_session_write(call, request)
                case Entry() if request.HasField("open_session"):
                    self._session_opens[self._replica.writes.open_session()] = call
                case Entry():
                    request_id = self._waiting[call] = self._replica.write(request)
                    self._writes[request_id] = call
                    if request.HasField("lease_grant"):
                        # The checker notes the time, to verify that the lease does not expire early.
                        self._checker.leases.on_request(call.id, request.lease_grant.ID)
                case LeaseKeepAliveRequest():
                    self._renewals[self._replica.keep_alive([request.ID])] = call
                    self._checker.leases.on_request(call.id, request.ID)
                case RangeRequest(serializable=True):
                    self._respond_to_range(call, request)
                case RangeRequest():
                    request_id = self._replica.read()
                    self._checker.on_read_request(self._machine_id, request_id)
                    self._reads[request_id] = call
                case _:
                    raise AssertionError(f"lock requests belong to LockHandler: {request}")
        except Overloaded:
            self._respond(call, Failed("overloaded"))

    def cancel(self, call: Call) -> None:
        """Stop serving a call that the client has abandoned."""
        if call not in self._waiting:
            return
        request_id = self._waiting[call]
        if request_id is not None and self._replica.cancel_write(request_id):
            assert isinstance(call.request, Entry), "expected a write"
            self._checker.on_write_cancelled(self._machine_id, call.request)
            self._respond(call, Failed(WriteOutcome.NOT_PROPOSED.value))
        else:
            self._respond(call, Unknown("cancelled"))

    def complete(self, response: ClientResponse) -> None:
        """Deliver a response from the replica to the calls that wait for it."""
        match response:
            case WriteApplied(request_id, result):
                self._respond_to_write(request_id, result)
            case WriteFailed(request_id, reason):
                if reason is WriteOutcome.UNKNOWN and request_id in self._writes:
                    entry = self._writes[request_id].request
                    assert isinstance(entry, Entry), "expected a write"
                    self._checker.on_unknown_outcome(self._machine_id, entry)
                self._respond_to_write(
                    request_id, Unknown(reason.value) if reason is WriteOutcome.UNKNOWN else Failed(reason.value)
                )
            case SessionResults(session, results):
                for sequence, result in results:
                    for call in self._session_writes.pop((session, sequence), []):
                        self._respond(call, *split_result(result, 1))  # a simulated put batch has one put
            case SessionReady(request_id, session):
                self._checker.on_client_session_opened(session)
                call = self._session_opens.pop(request_id)
                self._respond(call, RetrySessionOpened(session))
            case LeasesRenewed(request_id, ttls_s):
                call = self._renewals.pop(request_id)
                ((lease_id, ttl_s),) = ttls_s.items()
                # As in etcd, a TTL of -1 means that the lease does not exist.
                if ttl_s < 0:
                    self._checker.leases.on_not_found(call.id)
                else:
                    self._checker.leases.on_granted_or_renewed(call.id)
                self._respond(call, LeaseKeepAliveResponse(ID=lease_id, TTL=max(ttl_s, 0)))
            case MembershipResult(request_id, outcome):
                if request_id in self._membership_changes:
                    self._membership_changes.pop(request_id)(outcome)
            case ReadAllowed(request_id):
                # The checker verifies that the store, which has applied the slots below `applied_end`, is not stale.
                self._checker.on_read_allowed(self._machine_id, request_id, applied_end=self._store.applied_end)
                call = self._reads.pop(request_id)
                if call in self._waiting:
                    assert isinstance(call.request, RangeRequest), "expected a read"
                    self._respond_to_range(call, call.request)
            case _:
                assert_never(response)

    @property
    def pending_requests(self) -> int:
        """The number of requests that the replica has accepted and not completed, including abandoned ones."""
        reads = len(self._reads) + len(self._renewals)
        return (
            len(self._writes)
            + len(self._session_writes)
            + len(self._session_opens)
            + len(self._membership_changes)
            + reads
        )

    def process_ended(self) -> None:
        """Fail all waiting calls with an unknown outcome."""
        for call in list(self._waiting):
            self._respond(call, Unknown("the node's process ended"))
        for request_id in list(self._membership_changes):
            self.cancel_change(request_id)

    def _submit_session_write(self, call: Call, entry: Entry) -> None:
        self._replica.writes.attach(entry.session)  # makes this node accept the session's writes and report results
        self._replica.writes.submit(entry.session, [entry])
        self._session_writes.setdefault((entry.session, entry.sequence), []).append(call)

    def _respond_to_write(self, request_id: int, reply: Reply) -> None:
        call = self._writes.get(request_id)
        if call is not None:
            if isinstance(reply, LeaseGrantResponse):
                self._checker.leases.on_granted_or_renewed(call.id)
            self._respond(call, reply)

    def _respond_to_range(self, call: Call, request: RangeRequest) -> None:
        try:
            self._respond(call, self._store.range(request))
        except RequestRejected as error:
            self._respond(call, Failed(error.message))

    def _respond(self, call: Call, reply: Reply) -> None:
        if call not in self._waiting:
            return  # The client has abandoned the call.
        request_id = self._waiting.pop(call)
        if request_id is not None:
            del self._writes[request_id]
        call.respond(reply)


class LockHandler:
    """Runs the production lock service on the simulated event loop.

    The service's own requests go through `handler`, so they are checked like those of any client. `post` queues a
    callback for the next iteration of the node's main loop.
    """

    def __init__(
        self, machine_id: MachineId, store: Store, handler: RequestHandler, loop: SimulatedEventLoop, post: PostCallback
    ) -> None:
        self._loop = loop
        self._backend = _Backend(machine_id, store, handler, loop, post)
        backend = cast("Backend", self._backend)
        kv = KvService(backend)
        # `WaitQueues` makes each caller wait its turn for a lock. A constant CPU clock keeps runs deterministic.
        queues = WaitQueues(backend, kv, LeaseService(backend), WatchService(backend))
        self._locks = LockService(kv, queues)
        self._calls: dict[Call, asyncio.Task[Any]] = {}
        self._applied_end = store.applied_end  # the first slot that watchers have not been notified of

    def start(self, call: Call, request: LockRequest | UnlockRequest) -> None:
        """Start a task that serves a Lock or Unlock call."""
        if isinstance(request, LockRequest):
            task = self._loop.create_task(self._locks.lock(request, Context()))
        else:
            task = self._loop.create_task(self._locks.unlock(request, Context()))
        self._calls[call] = task
        task.add_done_callback(lambda task: self._on_done(call, task))

    def cancel(self, call: Call) -> None:
        """Stop serving a call that the client has abandoned."""
        if call in self._calls:
            self._calls[call].cancel()

    def on_iteration_end(self) -> None:
        """Notify watchers of newly applied slots and run ready tasks."""
        if self._applied_end != self._backend.store.applied_end:
            self._applied_end = self._backend.store.applied_end
            self._loop.call_soon(self._backend.notify_applied)
        self._loop.run_ready()

    def end(self) -> None:
        """Cancel all tasks as a crash would, without responding to clients or deleting lock keys."""
        self._backend.ended = True
        for task in self._calls.values():
            task.cancel()
        self._loop.run_ready()

    @property
    def calls(self) -> list[Call]:
        """The calls in progress."""
        return list(self._calls)

    def _on_done(self, call: Call, task: "asyncio.Task[Any]") -> None:
        del self._calls[call]
        if not self._backend.ended:
            call.respond(_reply_of(task))


class _Backend:
    """The part of the API backend that the lock service uses."""

    def __init__(
        self, machine_id: MachineId, store: Store, handler: RequestHandler, loop: SimulatedEventLoop, post: PostCallback
    ) -> None:
        self.store = store
        self.limits = NodeLimits()
        self.ended = False
        self._machine_id = machine_id
        self._handler = handler
        self._loop = loop
        self._post = post
        self._call_ids = count(-1, -1)  # Negative, to avoid the call ids of clients.
        self._listeners: list[Callable[[], None]] = []

    async def write(self, entry: Entry) -> Message:
        reply: Message = await self._request(entry)
        return reply

    async def write_all(self, entries: Sequence[Entry]) -> Sequence[Message]:
        (entry,) = entries  # The lock service sends no batches.
        return [await self.write(entry)]

    async def wait_for_read_index(self) -> None:
        # Any linearizable read waits for the read index, so the key does not matter.
        await self._request(RangeRequest(key=b"\0", count_only=True))

    async def keep_alive(self, lease_ids: Sequence[int]) -> Mapping[int, int]:
        (lease_id,) = lease_ids
        # A lease that does not exist has TTL 0 in the response, but the caller expects -1.
        return {lease_id: (await self._request(LeaseKeepAliveRequest(ID=lease_id))).TTL or -1}

    def header_fields(self) -> HeaderFields:
        return HeaderFields(cluster_id=1, member_id=self._machine_id, raft_term=1)

    def add_apply_listener(self, listener: Callable[[], None]) -> Callable[[], None]:
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def notify_applied(self) -> None:
        for listener in self._listeners:
            listener()

    async def _request(self, request: Entry | RangeRequest | LeaseKeepAliveRequest) -> Any:
        if self.ended:
            raise ApiError(Code.UNAVAILABLE, "the process has ended")
        future: asyncio.Future[Reply] = self._loop.create_future()
        call = Call(
            id=next(self._call_ids),
            node=self._machine_id,
            request=request,
            respond=lambda reply: None if future.done() else future.set_result(reply),
        )
        self._handler.register(call)
        self._post(lambda _now: self._handler.handle(call))
        try:
            reply = await future
        except asyncio.CancelledError:
            self._post(lambda _now: self._handler.cancel(call))
            raise
        if isinstance(reply, Failed | Unknown):
            raise ApiError(Code.UNAVAILABLE, reply.reason)
        if isinstance(reply, Rejection):
            raise ApiError(reply.code, reply.message)
        return reply


def _reply_of(task: "asyncio.Task[Any]") -> Reply:
    if task.cancelled():
        return Unknown("cancelled")
    error = task.exception()
    if error is None:
        return cast("Reply", task.result())
    if isinstance(error, ApiError):
        return Unknown(error.message)
    raise error
