"""Erases compacted values from the files of all members, for `kv-client compaction --erase`.

The node that receives the call directs the other members over the peer links, so a client needs to reach only one node.

1. It compacts the history. It then logs `EraseResponses`, which removes the compacted values from the cached responses.
   All commands that wrote such values are in earlier slots.
2. Every member applies these slots, deletes the compacted rows, and reports where its log ends. A former leader's log
   can have proposals for slots that are still undecided, and such a proposal may hold a compacted value too.
3. The node gets slots decided up to the highest reported end. Every member applies them, and waits until its archivers
   have read them. No member or archiver needs the earlier slots after that, so none will need a snapshot.
4. One member at a time truncates its log, and replaces both of its databases with copies
   (`kvstore.server.node.eraser`).

A member that fails in step 2 or 3 thus fails the call before any file is copied. Nothing records the progress, so a
repeated call does all steps again.
"""

import asyncio
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from kvproto.command_pb2 import Entry, EraseResponses
from kvproto.erasure_pb2 import EraseRequest, EraseResponse
from kvproto.etcd.rpc_pb2 import CompactionRequest
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import Service
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.api.pipeline.write_path import WritePath
from kvstore.paxos.types import AcceptorId, Slot, node_id_of
from kvstore.replica.messages import EraseFiles, EraseFilesReply
from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL
from kvstore.state.errors import Compacted
from kvstore.system.platform import monotonic_clock

_CLUSTER_VERSION: Final = 15  # the first version with `EraseResponses` and `EraseFiles`
_POLL_S: Final = 0.05
# A member that misses this many requests in a row counts as down. Requests are counted instead of seconds, so that a
# pause of this node is not blamed on the member.
_UNANSWERED_MAX: Final = 100
_CLIENT_TIMEOUT_FRACTION: Final = 0.9  # leaves time for an error that names the member to reach the client


class MemberCalls:
    """Sends `EraseFiles` to members, and collects their replies.

    Args:
        send: Sends a request to a member, which may be this node. The request may be lost.
    """

    def __init__(self, send: Callable[[AcceptorId, EraseFiles], None] = lambda _member, _request: None) -> None:
        self._send = send
        self._arrived: dict[int, dict[AcceptorId, EraseFilesReply]] = {}  # the unread replies, by message id

    def receive(self, sender: AcceptorId, reply: EraseFilesReply) -> None:
        """Take a member's reply."""
        if reply.message_id in self._arrived:
            self._arrived[reply.message_id][sender] = reply

    async def call(
        self, members: Sequence[AcceptorId], request: EraseFiles, *, deadline: float
    ) -> dict[AcceptorId, EraseFilesReply]:
        """Repeat `request` until each member has finished or is down, or until `deadline`. Return the last replies."""
        request = replace(request, message_id=secrets.randbits(63))
        silence = EraseFilesReply(request.message_id, is_finished=False, problem="does not answer", log_end=Slot(0))
        replies = dict.fromkeys(members, silence)
        unanswered: Counter[AcceptorId] = Counter()
        arrived = self._arrived[request.message_id] = {}
        pending = list(members)
        try:
            while pending and monotonic_clock() < deadline:
                for member in pending:
                    self._send(member, request)
                await asyncio.sleep(_POLL_S)
                for member in pending:
                    unanswered[member] += 1
                    if member in arrived:
                        replies[member] = arrived.pop(member)
                        unanswered[member] = 0
                    elif unanswered[member] >= _UNANSWERED_MAX:
                        replies[member] = replace(silence, is_finished=True)
                pending = [member for member in pending if not replies[member].is_finished]
        finally:
            del self._arrived[request.message_id]
        return replies


class ErasureService(Service):
    """The handler of `Erasure/Erase`."""

    def __init__(self, backend: Backend, writes: WritePath, calls: MemberCalls) -> None:
        super().__init__(backend, writes.waits)
        self._writes = writes
        self._calls = calls

    async def erase(self, request: EraseRequest, context: Context) -> EraseResponse:
        """Compact the history if necessary, and erase the compacted values on every member.

        Raises:
            ApiError: If the compaction is refused, or a member may still have a compacted value.
        """
        deadline = monotonic_clock() + context.timeout_s * _CLIENT_TIMEOUT_FRACTION
        revision = request.revision
        await self._waits.wait_for_read_index(context)
        if revision < 1:
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: the revision must be at least 1, not {revision}")
        self._require_cluster_version()
        await self._compact(revision, context)
        await self._erase_responses(context)

        members = self._backend.configuration().members
        erased_end = Slot(self._backend.store.applied_end)
        step = EraseFiles(0, revision=revision, erased_end=erased_end, first_kept_slot=Slot(0), rewrites=False)
        replies = await self._call(members, step, deadline)

        first_kept_slot = max(erased_end, *(reply.log_end for reply in replies.values()))
        # Any command would do here. The slot `first_kept_slot` gets one too, because a sole voter needs a batch in its
        # log to measure its next downtime.
        while self._backend.store.applied_end <= first_kept_slot:
            await self._erase_responses(context)
        step = replace(step, first_kept_slot=first_kept_slot)
        await self._call(members, step, deadline)

        for member in members:
            await self._call([member], replace(step, rewrites=True), deadline)

        # A new member may have got the values from a member that still had them.
        await self._waits.wait_for_read_index(context)
        newcomers = [member for member in self._backend.configuration().members if member not in members]
        if newcomers:
            raise self._unfinished(revision, dict.fromkeys(newcomers, "has joined the cluster meanwhile"))
        return EraseResponse()

    def _require_cluster_version(self) -> None:
        version = self._backend.cluster_version()
        if version >= _CLUSTER_VERSION:
            return
        raise ApiError(
            Code.FAILED_PRECONDITION,
            f"kvstore: erasing needs cluster version {_CLUSTER_VERSION}, and the cluster has version {version}, so "
            "nothing was compacted; run `kv-client finalize-upgrade`",
        )

    async def _compact(self, revision: int, context: Context) -> None:
        try:
            await self._writes.write_one(CompactionRequest(revision=revision), context)
        except ApiError as error:
            if error.code is not Compacted.code or revision > self._backend.store.compacted_revision:
                raise

    async def _erase_responses(self, context: Context) -> None:
        entry = Entry(principal=INTERNAL_PRINCIPAL, erase_responses=EraseResponses())
        await self._with_deadline(self._backend.write(entry), context)

    async def _call(
        self, members: Sequence[AcceptorId], request: EraseFiles, deadline: float
    ) -> dict[AcceptorId, EraseFilesReply]:
        """Have `members` carry out `request`, and return their replies. Raise `ApiError` unless all succeed."""
        replies = await self._calls.call(members, request, deadline=deadline)
        problems = {
            member: reply.problem if reply.is_finished else f"had not finished at the timeout (it {reply.problem})"
            for member, reply in replies.items()
            if reply.problem or not reply.is_finished
        }
        if problems:
            raise self._unfinished(request.revision, problems)
        return replies

    def _unfinished(self, revision: int, problems: Mapping[AcceptorId, str]) -> ApiError:
        reasons = " ".join(f"Node {self._describe(member)} {problem}." for member, problem in problems.items())
        return ApiError(
            Code.FAILED_PRECONDITION,
            f"kvstore: the history is compacted, but its values are not erased yet. {reasons} "
            f"To finish, run `kv-client compaction {revision} --erase` again",
        )

    def _describe(self, member: AcceptorId) -> str:
        address = self._backend.configuration().addresses.get(member)
        return str(node_id_of(member)) + (f" ({address})" if address else "")
