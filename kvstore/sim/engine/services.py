"""Where a node's clients are served: their calls, the replica's tickets for them, and who still waits.

It does what the API's handlers and the node loop's futures do in the server: serializable reads are answered at once,
linearizable ones when the replica allows it, writes when they were applied here, renewals of leases when the leader
has answered.

The API's own services in each process, for what takes more than one request: locks.

They are the server's, coroutines and all. Behind them is the same desk that clients are served at, so that whatever a
service asks of its replica is judged as if a client had asked. With their process they end at once, and free no place.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, assert_never, cast

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.lock_pb2 import LockRequest, UnlockRequest
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest

from kvstore.api.backend import HeaderFields, ReplicaPort
from kvstore.api.base import Context
from kvstore.api.concurrency import Locks, WaitingLines
from kvstore.api.errors import ApiError
from kvstore.api.kv import Kv
from kvstore.api.lease import Leases
from kvstore.api.watch import Watches
from kvstore.paxos.types import NodeId
from kvstore.replica.replica import Replica
from kvstore.replica.steps import (
    ClientResponse,
    LeaseTtlResult,
    ReadAllowed,
    SessionReady,
    SessionResults,
    WriteApplied,
    WriteFailed,
    WriteOutcome,
)
from kvstore.replica.writes import Overloaded
from kvstore.sim.checkers.state import StateJudge
from kvstore.sim.engine.events import Call, Reply
from kvstore.sim.engine.scheduler import Post, ServiceLoop
from kvstore.sim.linearizability.history import Failed, Unknown
from kvstore.state.errors import Code, RequestRejected
from kvstore.state.results import Rejection, SessionOpened
from kvstore.state.store import Store

__all__ = ["Desk", "Services"]


class Desk:
    """Lives as long as its process."""

    def __init__(self, node_id: NodeId, replica: Replica, store: Store, judge: StateJudge) -> None:
        self._node_id = node_id
        self._replica = replica
        self._store = store
        self._judge = judge
        self._waiting: dict[Call, int | None] = {}
        """Who waits for an answer, with the ticket of a write."""
        self._writes: dict[int, Call] = {}
        self._in_session: dict[tuple[int, int], list[Call]] = {}
        self._openings: dict[int, Call] = {}
        self._reads: dict[int, Call] = {}
        self._renewals: dict[int, Call] = {}

    def arrives(self, call: Call) -> None:
        """A request has reached the process; a turn will take it."""
        self._waiting[call] = None

    def take(self, call: Call) -> None:
        try:
            if isinstance(call.request, Entry) and call.request.session:
                self._submit(call, call.request)
            elif isinstance(call.request, Entry) and call.request.HasField("open_session"):
                self._openings[self._replica.writes.open_session()] = call
            elif isinstance(call.request, Entry):
                ticket = self._replica.write(call.request)
                self._waiting[call] = ticket
                self._writes[ticket] = call
                if call.request.HasField("lease_grant"):
                    self._judge.leases.is_asked(call.number, call.request.lease_grant.ID)
            elif isinstance(call.request, LeaseKeepAliveRequest):
                ticket = self._replica.keep_alive([call.request.ID])
                self._judge.renewal_arrives(call.number, call.request.ID)
                self._renewals[ticket] = call
            elif not isinstance(call.request, RangeRequest):
                raise AssertionError(f"a service answers this: {call.request}")
            elif call.request.serializable:
                self._answer_range(call, call.request)
            else:
                ticket = self._replica.read()
                self._judge.read_arrives(self._node_id, ticket)
                self._reads[ticket] = call
        except Overloaded:
            self._answer(call, Failed("overloaded"))

    def give_up(self, call: Call) -> None:
        """The client no longer waits, and said so after its request."""
        if call not in self._waiting:
            return
        ticket = self._waiting[call]
        if ticket is not None and self._replica.cancel_write(ticket):
            assert isinstance(call.request, Entry), "only writes have tickets of this kind"
            self._judge.gives_up(self._node_id, call.request)
            self._answer(call, Failed(WriteOutcome.NOT_PROPOSED.value))
        else:
            self._answer(call, Unknown("given up"))

    def perform(self, answer: ClientResponse) -> None:
        match answer:
            case WriteApplied(ticket, result):
                self._answer_write(ticket, result)
            case WriteFailed(ticket, why):
                if why is WriteOutcome.UNKNOWN and ticket in self._writes:
                    entry = self._writes[ticket].request
                    assert isinstance(entry, Entry), "only writes have tickets of this kind"
                    self._judge.leaves_in_doubt(self._node_id, entry)
                self._answer_write(ticket, Unknown(why.value) if why is WriteOutcome.UNKNOWN else Failed(why.value))
            case SessionResults(session, answers):
                for sequence, result in answers:
                    for call in self._in_session.pop((session, sequence), []):
                        if call in self._waiting:
                            self._answer(call, result)
            case SessionReady(number, session):
                self._judge.opens_for_client(session)
                call = self._openings.pop(number)
                if call in self._waiting:
                    self._answer(call, SessionOpened(session))
            case LeaseTtlResult(ticket, left_s):
                call = self._renewals.pop(ticket)
                ((lease_id, ttl_s),) = left_s.items()
                self._judge.renewal_is_answered(self._node_id, call.number, lives=ttl_s >= 0)
                if call in self._waiting:
                    self._answer(call, LeaseKeepAliveResponse(ID=lease_id, TTL=max(ttl_s, 0)))
            case ReadAllowed(ticket):
                self._judge.read_is_allowed(self._node_id, ticket, applied_end=self._store.applied_end)
                call = self._reads.pop(ticket)
                if call in self._waiting:
                    assert isinstance(call.request, RangeRequest), "only reads are allowed"
                    self._answer_range(call, call.request)
            case _:
                assert_never(answer)

    @property
    def owed(self) -> int:
        """How many requests the replica took and has not settled. Clients that gave up leave some of them behind."""
        reads = len(self._reads) + len(self._renewals)
        return len(self._writes) + len(self._in_session) + len(self._openings) + reads

    def process_ended(self) -> None:
        """Whoever waits is told that the connection broke."""
        for call in list(self._waiting):
            self._answer(call, Unknown("the node's process ended"))

    def _submit(self, call: Call, entry: Entry) -> None:
        self._replica.writes.attach(entry.session)
        self._replica.writes.submit(entry.session, [entry])
        self._in_session.setdefault((entry.session, entry.sequence), []).append(call)

    def _answer_write(self, ticket: int, reply: Reply) -> None:
        call = self._writes.get(ticket)
        if call is not None:
            if isinstance(reply, LeaseGrantResponse):
                self._judge.leases.tells_that_it_lives(call.number)
            self._answer(call, reply)

    def _answer_range(self, call: Call, request: RangeRequest) -> None:
        try:
            self._answer(call, self._store.range(request))
        except RequestRejected as refused:
            self._answer(call, Failed(refused.message))

    def _answer(self, call: Call, reply: Reply) -> None:
        ticket = self._waiting.pop(call)
        if ticket is not None:
            del self._writes[ticket]
        call.answer(reply)


class Services:
    """``post``: something is to be done in the next turn, as what clients ask for is."""

    def __init__(self, node_id: NodeId, store: Store, desk: Desk, loop: ServiceLoop, post: Post) -> None:
        self._loop = loop
        self._port = port = _Port(node_id, store, desk, loop, post)
        whole = cast("ReplicaPort", port)  # these services ask for nothing else
        kv = Kv(whole)
        lines = WaitingLines(whole, kv, Leases(whole), Watches(whole, worked_s=lambda: 0.0))
        self._locks = Locks(kv, lines)
        self._calls: dict[Call, asyncio.Task[Any]] = {}
        self._applied_end = store.applied_end

    def start(self, call: Call, request: LockRequest | UnlockRequest) -> None:
        """A client's call, which is answered when the service is done."""
        if isinstance(request, LockRequest):
            task = self._loop.create_task(self._locks.lock(request, Context()))
        else:
            task = self._loop.create_task(self._locks.unlock(request, Context()))
        self._calls[call] = task
        task.add_done_callback(lambda task: self._is_done(call, task))

    def give_up(self, call: Call) -> None:
        """The client no longer waits."""
        if call in self._calls:
            self._calls[call].cancel()

    def turn_ended(self) -> None:
        if self._applied_end != self._port.store.applied_end:
            self._applied_end = self._port.store.applied_end
            self._loop.call_soon(self._port.tell_that_applied)
        self._loop.run_ready()

    def end(self) -> None:
        """The process is gone, and all that goes on in it. Clients are told nothing."""
        self._port.ended = True
        for task in self._calls.values():
            task.cancel()
        self._loop.run_ready()

    @property
    def calls(self) -> list[Call]:
        """Those without an answer."""
        return list(self._calls)

    def _is_done(self, call: Call, task: "asyncio.Task[Any]") -> None:
        del self._calls[call]
        if not self._port.ended:
            call.answer(_reply_of(task))


class _Port:
    """What the services for locks need of a ``ReplicaPort``."""

    def __init__(self, node_id: NodeId, store: Store, desk: Desk, loop: ServiceLoop, post: Post) -> None:
        self.store = store
        self.ended = False
        self._node_id = node_id
        self._desk = desk
        self._loop = loop
        self._post = post
        self._numbers = count(-1, -1)  # clients count upwards
        self._watching: list[Callable[[], None]] = []

    async def write(self, entry: Entry) -> Message:
        reply: Message = await self._ask(entry)
        return reply

    async def linearizable(self) -> None:
        await self._ask(RangeRequest(key=b"\0", count_only=True))

    async def keep_alive(self, lease_ids: Sequence[int]) -> Mapping[int, int]:
        (lease_id,) = lease_ids
        return {lease_id: (await self._ask(LeaseKeepAliveRequest(ID=lease_id))).TTL or -1}

    def header_fields(self) -> HeaderFields:
        return HeaderFields(cluster_id=1, member_id=self._node_id, raft_term=1)

    def watch_applied(self, changed: Callable[[], None]) -> Callable[[], None]:
        self._watching.append(changed)
        return lambda: self._watching.remove(changed)

    def tell_that_applied(self) -> None:
        for changed in self._watching:
            changed()

    async def _ask(self, request: Entry | RangeRequest | LeaseKeepAliveRequest) -> Any:
        """The replica's answer. Raises ApiError."""
        if self.ended:
            raise ApiError(Code.UNAVAILABLE, "the process has ended")
        answered: asyncio.Future[Reply] = self._loop.create_future()
        number = next(self._numbers)
        call = Call(number, "", self._node_id, request, lambda r: None if answered.done() else answered.set_result(r))
        self._desk.arrives(call)
        self._post(lambda _now: self._desk.take(call))
        try:
            reply = await answered
        except asyncio.CancelledError:
            self._post(lambda _now: self._desk.give_up(call))
            raise
        if isinstance(reply, Failed | Unknown):
            raise ApiError(Code.UNAVAILABLE, reply.reason)
        if isinstance(reply, Rejection):
            raise ApiError(reply.code, reply.message)
        return reply


def _reply_of(task: "asyncio.Task[Any]") -> Reply:
    if task.cancelled():
        return Unknown("given up")
    error = task.exception()
    if error is None:
        return cast("Reply", task.result())
    if isinstance(error, ApiError):
        return Unknown(error.text)
    raise error
