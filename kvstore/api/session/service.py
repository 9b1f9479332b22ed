"""Opens and resumes sessions, in which the state machine deduplicates the retried writes of one kvclient.

Session ids are easy to guess, and they repeat after a restore from a backup. To resume a session, a client therefore
also needs a random token and the cluster id. The last bytes of the token are the id of the user who opened the session,
and the token works only for that user. Logs and backups do not reveal the token, because only its hash is replicated.

A node also opens sessions itself, for the writes of plain etcd clients. These sessions have no token and cannot be
resumed.
"""

import asyncio
import hashlib
import secrets
from collections import deque
from collections.abc import AsyncIterator
from typing import Final, Self

from kvproto.session_pb2 import ClientBatch, Open, ServerBatch
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import Service
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.api.metrics import RequestMetrics
from kvstore.api.pacing import ReadPacer
from kvstore.api.pipeline.read_path import ReadPath
from kvstore.api.pipeline.write_path import ClientSession, WritePath
from kvstore.api.session.stream import SessionStream
from kvstore.api.waits import NO_LEADER_DELAY_S, ConsensusWaits, NoLeaderMonitor

_TOKEN_BYTES: Final = 16  # the length of a token's random part, which is followed by the user's id


class SessionService(Service):
    """Handler of `kvstore.session.v1.Session`. Create it on the event loop that will run it."""

    def __init__(
        self,
        backend: Backend,
        reads: ReadPath,
        writes: WritePath,
        leader_monitor: NoLeaderMonitor,
        metrics: RequestMetrics,
    ) -> None:
        super().__init__(backend, writes.waits)
        self._reads = reads
        self._writes = writes
        self.leader_monitor = leader_monitor
        self._metrics = metrics
        self._streams: dict[int, SessionStream] = {}  # the newest stream of each session on this node
        self._finished: deque[int] = deque(maxlen=backend.store.limits.transient_sessions_max)
        """Transient sessions (the sessions of `kv-client`) whose clients have finished.

        A finished session is not deleted right away, which would take a log entry of its own. Instead, the next log
        entry with which this node opens a session for a client also deletes one of these finished sessions.
        """
        self._report_due_at = 0.0  # the earliest loop time of the next `_report_progress`
        backend.progress_listeners.add(self._report_progress)

    @classmethod
    def create(cls, backend: Backend, metrics: RequestMetrics | None = None) -> Self:
        """Create the service, with a read path and a write path that share a `ConsensusWaits` and a `ReadPacer`."""
        # Once the node has had no leader for `NO_LEADER_DELAY_S`, requests that need a leader fail instead of waiting.
        # kvclient can safely repeat any request on another node.
        leader_monitor = NoLeaderMonitor(backend)
        waits = ConsensusWaits(backend, leader_guard=leader_monitor.fail_if_leaderless)
        pacer = ReadPacer()
        reads = ReadPath(backend, waits, pacer)
        writes = WritePath(backend, waits, pacer)
        return cls(backend, reads, writes, leader_monitor, metrics or RequestMetrics())

    async def stream(
        self, batches: AsyncIterator[ClientBatch], context: Context
    ) -> AsyncIterator[ServerBatch | list[bytes]]:
        """Open or resume a session and serve its requests.

        Yields:
            The response that opens the session, then results, as messages or already encoded.

        Raises:
            ApiError: If the client violates the protocol, or the session cannot be opened or resumed.
        """
        first_batch = await anext(batches, None)
        if first_batch is None:
            return
        has_requests = bool(first_batch.entries or first_batch.reads or first_batch.HasField("gets"))
        if has_requests or not first_batch.HasField("open"):
            raise ApiError(
                Code.INVALID_ARGUMENT, "kvstore: the first message of a session stream must contain only open"
            )

        if first_batch.open.session:
            await self._authorize_resume(first_batch.open, context)
            session = first_batch.open.session
            token = first_batch.open.token
        else:
            token = secrets.token_bytes(_TOKEN_BYTES) + self._user_id(context)
            session = await self._open_session(token, context, is_transient=first_batch.open.is_transient)

        if session in self._streams:
            self._streams[session].abandon()
        stream = SessionStream(
            self._backend,
            ClientSession(session, self.leader_monitor),
            context,
            self._metrics,
            read_path=self._reads,
            write_path=self._writes,
            batches=batches,
        )
        self._streams[session] = stream
        self._backend.attach_session(session, stream.on_results)
        remove_leader_listener = self._backend.add_leader_listener(stream.on_leadership_change)
        remove_leaderless_listener = self.leader_monitor.listeners.add(stream.reject_unproposed_writes)
        remove_health_listener = self._backend.cannot_apply_listeners.add(stream.on_cannot_apply)

        try:
            yield stream.first_response(token)
            async for responses in stream.responses():
                yield responses
                # The responses are no longer charged to the account, so do not keep them in memory while the stream is
                # idle.
                del responses
            if first_batch.open.is_transient:
                self._finished.append(session)
        finally:
            stream.abandon()
            if self._streams.get(session) is stream:
                del self._streams[session]
            remove_leader_listener()
            remove_leaderless_listener()
            remove_health_listener()
            await stream.wait_closed()

    def _report_progress(self) -> None:
        """Tell clients with pending writes that the node is making progress, so that they do not resend the writes."""
        if not self._streams:
            return
        now = asyncio.get_running_loop().time()
        if now >= self._report_due_at:
            self._report_due_at = now + NO_LEADER_DELAY_S
            for stream in self._streams.values():
                stream.report_progress()

    async def _authorize_resume(self, request: Open, context: Context) -> None:
        """Raise ApiError unless the request proves that its client owns the session."""
        if self._owns_session(request, context):
            return
        # The local state says that the client does not own the session. Make sure of that before refusing, because a
        # refusal makes the client abandon its session. The local state can be wrong in two ways. This node may not yet
        # have applied the command that opened the session. Or the cluster may have been restored from a backup, and
        # this node may be a leftover of the old cluster. A read index ensures that this node is up to date, and that
        # its cluster still has a quorum.
        await self._waits.wait_for_read_index(Context())
        if request.cluster_id:
            self._waits.check_cluster_id(request.cluster_id)
        # If the caller's login has been revoked, this raises an authentication error. The client then logs in again,
        # whereas the error below would make it abandon the session.
        self._backend.store.auth.permissions(context.principal)
        if not self._owns_session(request, context):
            raise ApiError(
                Code.NOT_FOUND,
                f"kvstore: cannot resume session {request.session}: it has expired, or the cluster id, token or user "
                "is missing or wrong; open a new session",
            )

    def _user_id(self, context: Context) -> bytes:
        """Return the calling user's id as it appears at the end of a token, or no bytes if there is no user."""
        user = self._backend.store.auth.user_with_principal(context.principal)
        return b"" if user is None else user.id.to_bytes(8)

    def _owns_session(self, request: Open, context: Context) -> bool:
        """Return whether the user, the cluster id and the token all match the session, in the local state."""
        # A session that was opened before authentication was enabled has no user, and belongs to whoever has its token.
        owner_id = request.token[_TOKEN_BYTES:]
        if self._backend.store.auth.is_enabled and owner_id not in (b"", self._user_id(context)):
            return False
        is_same_cluster = request.cluster_id == self._backend.header_fields().cluster_id
        return is_same_cluster and secrets.compare_digest(
            _hash_token(request.token), self._backend.store.session_token_hash(request.session)
        )

    async def _open_session(self, token: bytes, context: Context, *, is_transient: bool) -> int:
        """Open a session and return its id.

        If there is no leader, raise `NoLeader`, so that the client tries another node.
        """
        with self.leader_monitor.fail_if_leaderless():
            replaces = self._finished.pop() if self._finished else 0
            opening = self._backend.open_session(_hash_token(token), is_transient=is_transient, replaces=replaces)
            return await self._with_deadline(opening, context)


def _hash_token(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()
