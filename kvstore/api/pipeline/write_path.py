"""The steps of a write: validate -> authorize -> admit -> propose.

To *admit* a write is to estimate its cost and to wait until the node has capacity for it (`write_admission`).

A write from a session stream is handed to the replica in `_submit`, and any other write in `_replicate`. The docstring
of `kvstore.api.pipeline` has the rules that all steps follow.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api.backend import Backend
from kvstore.api.errors import NoLeader, write_rejection_to_error
from kvstore.api.method import Context
from kvstore.api.pacing import ReadPacer, run_in_slices
from kvstore.api.pipeline.validation import Validator, validate
from kvstore.api.pipeline.write_admission import WriteAdmission
from kvstore.api.request import (
    MeasuredWrite,
    RequestT,
    SessionWrite,
    ValidWrite,
    call_with_one,
)
from kvstore.api.waits import ConsensusWaits, NoLeaderMonitor
from kvstore.callers import Ticket
from kvstore.state.auth.access_control import AccessDenied
from kvstore.state.limits.state_limits import (
    TXN_OPERATIONS_MAX,
)
from kvstore.state.results import Rejection, Result
from kvstore.state.transactions.put_batch import split_result

_Denials = dict[ValidWrite[RequestT], type[AccessDenied] | None]
"""For each write, the type of error if the local state denies the write, or None if the write is permitted."""


@dataclass(slots=True)
class ClientSession:
    """A session that a client has opened, and in which the client assigns the sequence numbers of its writes.

    Attributes:
        leader_monitor: Detects that the node has lost its leader. Writes are then refused, so that the client retries
            them on another node.
        acknowledged_below: The client has received the results of all writes with a sequence number below this one.
    """

    id: int
    leader_monitor: NoLeaderMonitor
    acknowledged_below: int = 0


class WritePath:
    """Checks puts, deletes, transactions and all other commands that a client can put in the log, and proposes them.

    Args:
        waits: Limits the waits for the leader and for results. By default, the server's usual timeout applies.
        pacer: Bounds the memory of dry runs. Pass the pacer of a `ReadPath` to make the dry runs and that path's reads
            share one memory allowance.
    """

    def __init__(self, backend: Backend, waits: ConsensusWaits | None = None, pacer: ReadPacer | None = None) -> None:
        self._backend = backend
        self.waits = waits or ConsensusWaits(backend)
        self.admission = WriteAdmission(backend, self.waits, pacer or ReadPacer(), self._write_alone)
        self._validator = Validator(backend)

    async def write_one(self, message: Message, context: Context) -> Any:
        """Write one command, and return its response or raise its error."""
        return await call_with_one(self.write, message, context)

    async def write(self, requests: Sequence[RequestT], context: Context, session: ClientSession | None = None) -> None:
        """Check and propose writes, and answer each with its result or its refusal.

        Args:
            session: The session of `requests`, if they are `SessionWrite`s. In that case, the call returns as soon as
                the writes are queued in the replica. Their results go to the callback that was passed to
                `Backend.attach_session`.

        Raises:
            ApiError: If the node cannot serve the requests that are still unanswered.
        """
        valid = await validate(requests, self._validator.check_write, context)
        await self.write_valid(valid, context, session)

    async def write_valid(
        self, valid: deque[ValidWrite[RequestT]], context: Context, session: ClientSession | None = None
    ) -> None:
        """Take writes through all the steps after validation."""
        permitted = await self._authorize_writes(valid, context)
        while permitted:
            admitted = await self.admission.admit(permitted, context, session.leader_monitor if session else None)
            if admitted is None:
                continue
            writes, ticket, waited_s = admitted
            # Every replica repeats the checks of permissions and limits, and also checks the storage quota.
            if session is None:
                await self._replicate(writes, ticket, context, waited_s=waited_s)
            else:
                await self._submit(cast("list[MeasuredWrite[SessionWrite]]", writes), ticket, session, context)
            del admitted, writes  # answered writes are charged to no account, so do not keep them during the next wait

    def _write_alone(self, write: ValidWrite[RequestT]) -> None:
        """Move a write to a task of its own, so that it does not delay the other calls of its batch.

        The writes of a session stream are never moved, because they must stay in order.
        """
        write.request.continue_alone(partial(self.write_valid, deque([write])))

    # Authorize

    async def _authorize_writes(
        self, writes: deque[ValidWrite[RequestT]], context: Context
    ) -> deque[ValidWrite[RequestT]]:
        """Answer the writes that are denied, and return the others.

        Before the node denies a write, it catches up with the leader.
        """
        if not self._backend.store.auth.is_enabled:
            if context.caller.needs_auth:  # authentication was disabled while the writes waited
                context.check_host(self._backend.store.auth)
            return writes
        denials: _Denials[RequestT] = {}
        confirmed: _Denials[RequestT] = {}
        try:
            await self._find_denials(writes, context, denials)
            if not any(denials.values()):
                return deque(denials)
            await self.waits.catch_up(context)  # the permission may be new
            context.check_host(self._backend.store.auth)  # after `auth disable`, anyone would pass the second check
            await self._find_denials(deque(denials), context, confirmed)
        except BaseException:
            for write, denial in (denials | confirmed).items():
                if denial:
                    # The local state denies this write. Record that now, or a client could avoid the audit record by
                    # disconnecting.
                    write.request.audit(denial().message)
            raise

        permitted: deque[ValidWrite[RequestT]] = deque()
        for write, denial in confirmed.items():
            if denial is None:
                permitted.append(write)
            # The write is denied, but it may be a retry. Its first attempt may have been applied while the user still
            # had the permission, and then the retry must report that attempt's result. Only the state machine knows, so
            # propose a query for that result instead of the command.
            elif write.request.may_be_retry:
                write.request.withhold_command()
                permitted.append(ValidWrite(write.request, write.command, read_keys=()))
            else:
                write.request.answer(denial())
        return permitted

    async def _find_denials(
        self, writes: deque[ValidWrite[RequestT]], context: Context, denials: _Denials[RequestT]
    ) -> None:
        """Check each write in order, and record the outcome in `denials`.

        The outcomes are stored in `denials` instead of being returned, so that the calling method still has them if
        this method is cancelled.

        `auth.permits` is a quick check. A write that does not pass it gets the full check, which may be slow. Before
        the full check, a put batch is split into its puts. If the full check would delay unrelated requests, the write
        moves to a task of its own instead, and is not recorded in `denials`.
        """
        store = self._backend.store
        while writes:
            write = writes.popleft()
            if store.auth.permits(context.principal, write.command):
                denials[write] = None
            elif type(write.command) is PutBatch:
                puts = deque(ValidWrite(put, put.message, read_keys=()) for put in write.request.split())
                await self._find_denials(puts, context, denials)
            elif write.request.holds_up_others:
                self._write_alone(write)
            else:
                try:
                    await run_in_slices(store.authorize_in_steps(context.principal, write.command), context.account)
                    denials[write] = None
                except AccessDenied as error:
                    denials[write] = type(error)
            if context.account.is_slice_over():
                await asyncio.sleep(0)

    # Propose

    async def _submit(
        self, writes: Sequence[MeasuredWrite[SessionWrite]], ticket: Ticket, session: ClientSession, context: Context
    ) -> None:
        """Propose writes in their client's session, and return without waiting for the results."""
        # The writes share one place in the write window. The session stream releases that place when the last write has
        # its result.
        writes[-1].request.ticket = ticket
        if session.leader_monitor.is_leaderless:  # the leader was lost while the writes waited
            raise NoLeader

        entries = []
        for write in writes:
            entries.append(self._log_entry(write, context))
            write.request.is_submitted = True
        if session.acknowledged_below:  # lets the state machine drop the results that the client has received
            entries[0].acknowledged_below = session.acknowledged_below
        await self._backend.submit_writes(session.id, entries)

    async def _replicate(
        self, writes: Sequence[MeasuredWrite[RequestT]], ticket: Ticket, context: Context, *, waited_s: float
    ) -> None:
        """Propose writes in the node's own session, and answer them once they are applied."""
        with self.waits.deadlines.limit(context, waited_s=waited_s):
            leave_window = partial(context.account.scheduler.writes.leave, ticket)
            try:
                results = await self._backend.write_all([self._log_entry(write, context) for write in writes])
            except BaseException:
                # The writes may have entered the log despite the error, so they keep their place in the window until
                # they are applied or lost.
                self._backend.after_abandoned_writes(partial(leave_window, is_applied=False))
                raise
            leave_window(is_applied=True)
            self._answer_writes(writes, results)

    def _answer_writes(self, writes: Sequence[MeasuredWrite[RequestT]], results: Sequence[Result]) -> None:
        fields = self._backend.header_fields()
        for write, result in zip(writes, results, strict=True):
            responses: list[Any] = split_result(result, write.request.count)
            for request, response in zip(write.request.split(), responses, strict=True):
                if type(response) is Rejection:
                    request.answer(write_rejection_to_error(response))
                else:
                    header = response.header
                    header.cluster_id, header.member_id, header.raft_term = fields
                    request.answer(response)

    def _log_entry(self, write: MeasuredWrite[RequestT], context: Context) -> Entry:
        """Return the entry to propose for a write, after filling in the fields that only the node may set."""
        message = write.request.message
        entry = write.request.to_entry()
        entry.principal = context.principal  # overwrites any identity that the client claims
        # The entry carries this node's `--max-txn-ops`, so that all replicas enforce the same limit on it.
        if type(message) is rpc.TxnRequest:
            limit = self._backend.limits.txn_operations_max
            entry.txn_operations_max = 0 if limit == TXN_OPERATIONS_MAX else limit
        elif type(message) is rpc.LeaseGrantRequest and not message.ID:
            entry.lease_grant.ID = random_lease_id()
        return entry


def random_lease_id() -> int:
    """Return a random id for a lease whose client did not choose an id."""
    return secrets.randbits(63) | 0xA  # the last hex digit is a letter, so the id cannot be mistaken for a decimal one
