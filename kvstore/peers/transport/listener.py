"""The peer port, which serves the `Link`, `Hello`, `Join` and `Snapshot` methods.

`Link` streams Paxos messages, `Hello` returns this node's identity, `Join` adds the caller to the cluster, and
`Snapshot` sends the database.

Each peer opens one `Link` stream per *channel*: one for consensus messages and one for bulk data.

A `Link` stream delivers messages only after its handshake is accepted. The stream then replaces the peer's previous
stream on the same channel, and every stream from an older incarnation of the peer. Messages from before a restart
therefore never follow newer messages. Invalid input ends only the call that sent it.

A peer periodically *refreshes* (resends) its handshake to report its log sequence.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError, Message
from kvproto import paxos_pb2 as pb
from kvproto.status import Code

from kvstore.callers import Scheduler
from kvstore.net import Listener, Spawn, connection_limits
from kvstore.net.http2 import CallRejected
from kvstore.net.resolver import resolve_listener
from kvstore.net.tls import Certificate, TlsCredentials
from kvstore.paxos.types import AcceptorId, NodeId, node_id_of
from kvstore.peers.transport import wire
from kvstore.peers.transport.codec import PeerMessage, decode_messages
from kvstore.peers.transport.handshake import (
    PROTOCOL_VERSION,
    Channel,
    Handshake,
    HandshakeRejection,
    handshake_from_wire,
    rejection_to_wire,
)
from kvstore.peers.transport.identity import PeerCertificateChecker
from kvstore.peers.transport.inbound import CallHandler, InboundConnection, ReplyStream
from kvstore.peers.transport.snapshots import SnapshotProvider, send_snapshot
from kvstore.peers.transport.wire import MalformedMessage, parse_frame

logger = logging.getLogger(__name__)

_IMMUTABLE_HANDSHAKE_FIELDS: Final = (
    "version",
    "cluster_id",
    "acceptor_id",
    "storage_id",
    "incarnation",
    "to_acceptor_id",
    "channel",
)
_SHUTTING_DOWN: Final = "the node is shutting down"
_STILL_STARTING: Final = "the node is still starting"


class PeerListener:
    """Accepts connections from peers for `PeerTransport`. The callbacks run on the event loop and must not raise.

    Args:
        scheduler: Limits a connection's time and memory, as for any anonymous caller, until its handshake is accepted.
        local_client_port: The node's client port. It is announced to local callers, in case they are clients that have
            dialed the peer port by mistake. See `kvproto.peer_port`.
        certificate_checker: With `tls`, checks that a caller's certificate belongs to the node that the caller claims
            to be, before the request has any effect.
        verify: Returns why a handshake is rejected, or None to accept it.
        confirm: Takes a handshake and the result of the other checks, and returns the final rejection or None. It
            rejects an *unconfirmed* caller, which may be a clone of a member (see `confirmation`).
        on_unconfirmed: Called with the handshake and the IP address of an unconfirmed caller of `Link`.
        on_diverged: Called with a peer whose history has diverged from this node's, and a slot at or before which the
            two histories differ.
        on_early_call: Called with the unverified handshake of a `Link` call that arrives before the members are known.
        on_handshake: Called with every accepted or refreshed handshake.
        heard_from: Called at a limited rate while parts of an incomplete message arrive from a peer.
        on_lost: Called when a peer's consensus stream ends without being replaced.
        handle_join: Answers `Join`. Unlike the other callbacks, it may raise `CallRejected` or `MalformedMessage`.
    """

    def __init__(
        self,
        *,
        # This node's identity, which it sends in its replies to handshakes.
        acceptor_id: AcceptorId,
        incarnation: int,
        start_id: int,
        # The port and its connections.
        addresses: Sequence[str],
        tls: TlsCredentials | None,
        scheduler: Scheduler | None = None,
        handshake_timeout_s: float = wire.IDLE_TIMEOUT_S,
        local_client_port: int = 0,
        # Checking callers.
        certificate_checker: PeerCertificateChecker,
        verify: Callable[[Handshake], HandshakeRejection | None],
        confirm: Callable[[Handshake, HandshakeRejection | None], HandshakeRejection | None],
        on_unconfirmed: Callable[[Handshake, str], None],
        on_diverged: Callable[[AcceptorId, int], None],
        # The events of a `Link` stream, from first to last.
        on_early_call: Callable[[Handshake], None] = lambda _handshake: None,
        on_handshake: Callable[[Handshake], None],
        heard_from: Callable[[AcceptorId, Channel], None],
        on_messages: Callable[[AcceptorId, list[PeerMessage]], None],
        on_lost: Callable[[AcceptorId], None],
        # The handlers of `Hello`, `Join` and `Snapshot`.
        handle_hello: Callable[[pb.HelloRequest], pb.HelloReply],
        handle_join: Callable[[pb.JoinRequest, Certificate | None], Awaitable[pb.JoinReply]],
        open_snapshot: SnapshotProvider,
    ) -> None:
        assert tls is None or (tls.config.trusted_ca_file and tls.config.require_certificate), "peer TLS is mutual"
        self._acceptor_id = acceptor_id
        self._incarnation = incarnation
        self._start_id = start_id

        self._addresses = addresses
        self._tls = tls
        self._handshake_timeout_s = handshake_timeout_s
        self._local_client_port = local_client_port

        self._certificate_checker = certificate_checker
        self._verify = verify
        self._confirm = confirm
        self._on_unconfirmed = on_unconfirmed
        self._on_diverged = on_diverged

        self._on_early_call = on_early_call
        self._on_handshake = on_handshake
        self._heard_from = heard_from
        self._on_messages = on_messages
        self._on_lost = on_lost

        self._handle_hello = handle_hello
        self._handle_join = handle_join
        self._open_snapshot = open_snapshot

        # The stages of the listener's life, set by `mark_members_known`, `mark_bootstrapped` and `close`.
        self._knows_members = False
        self._accepts_cluster_calls = False
        self._closing = False
        # The addresses of members that called while this node was starting, but that this node did not know of yet.
        self.early_callers: dict[NodeId, str] = {}

        self._connections: set[InboundConnection] = set()
        self._streams: dict[tuple[AcceptorId, Channel], _LinkHandler] = {}  # the accepted `Link` streams
        self._call_tasks: set[asyncio.Task[None]] = set()  # the running `Hello`, `Join` and `Snapshot` calls
        self.bytes_received: dict[AcceptorId, int] = defaultdict(int)
        self._listener = Listener(
            self._accept,
            scheduler=scheduler or Scheduler(),
            name="peer port",
            limit=connection_limits().peers,
            tcp_timeout_s=wire.IDLE_TIMEOUT_S,
            # The caller has not yet said which node it is, so the certificate of any node is accepted here.
            check_certificate=lambda certificate: certificate.node_mismatch_reason(node_id=None, addresses=()),
        )

    async def start(self, spawn: Spawn = asyncio.create_task) -> int:
        """Listen on all addresses and return the first port. Raises `OSError` if an address is unavailable."""
        try:
            resolved = [await resolve_listener(address) for address in self._addresses]
            ports = [self._listener.listen(address, tls=self._tls) for address in resolved]
        except OSError as error:
            raise OSError(f"cannot listen for peers on {','.join(self._addresses)}: {error}") from error
        self._listener.start(spawn)
        return ports[0] if ports else 0

    def mark_members_known(self) -> None:
        """Note that the member list is known, so that callers can be verified.

        `Link` calls are still refused until `mark_bootstrapped` is called. But from now on, if a refused caller has
        joined the cluster too recently to be in this node's list, its address is recorded in `early_callers`.
        """
        self._knows_members = True

    def mark_bootstrapped(self) -> None:
        """Start accepting `Link`, `Join` and `Snapshot` calls, once this node belongs to a cluster."""
        self._accepts_cluster_calls = True

    def disconnect(self, peer: AcceptorId) -> None:
        """Close the streams of a peer that is no longer a member, or whose history has diverged from this node's.

        The peer learns the exact reason when it dials again.
        """
        for channel in Channel:
            if (stream := self._streams.get((peer, channel))) is not None:
                stream.reply.end(Code.ABORTED, "the node is no longer a member, or has another history")

    async def close(self, grace_s: float) -> None:
        """End all calls, and allow `grace_s` for their status to reach the peers."""
        self._closing = True
        for stream in list(self._streams.values()):
            stream.reply.end(Code.ABORTED, _SHUTTING_DOWN)
        await self._listener.close()

        connections = list(self._connections)
        for connection in connections:
            connection.close()
        await asyncio.gather(*(connection.wait_closed(timeout_s=grace_s) for connection in connections))
        await asyncio.gather(*self._call_tasks, return_exceptions=True)  # closing their connections cancelled them

    def _accept(self, release_connection_quota: Callable[[], None]) -> InboundConnection:
        def on_closed(connection: InboundConnection) -> None:
            self._connections.discard(connection)
            release_connection_quota()

        connection = InboundConnection(
            self._open_call,
            handshake_timeout_s=self._handshake_timeout_s,
            local_client_port=self._local_client_port,
            on_closed=on_closed,
        )
        self._connections.add(connection)
        return connection

    def _open_call(self, path: str, reply: ReplyStream) -> CallHandler | None:
        """Return a handler for the gRPC method `path`, or None if the peer port has no such method."""
        match path:
            case wire.LINK_METHOD:
                return _LinkHandler(reply, self._on_frame, self._unregister)
            case wire.HELLO_METHOD:
                return _SingleRequestHandler(pb.HelloRequest, self._hello, reply, self._call_tasks)
            case wire.JOIN_METHOD:
                return _SingleRequestHandler(pb.JoinRequest, self._join, reply, self._call_tasks)
            case wire.SNAPSHOT_METHOD:
                return _SingleRequestHandler(pb.SnapshotRequest, self._snapshot, reply, self._call_tasks)
            case _:
                return None

    async def _hello(self, request: pb.HelloRequest, reply: ReplyStream) -> None:
        if (certificate := reply.connection.certificate) is not None:
            _deny_if(self._certificate_checker.check_hello(certificate, request))
        reply.respond(self._handle_hello(request))

    async def _join(self, request: pb.JoinRequest, reply: ReplyStream) -> None:
        if not self._accepts_cluster_calls:
            raise CallRejected(Code.UNAVAILABLE, _STILL_STARTING)
        if (certificate := reply.connection.certificate) is not None:
            _deny_if(self._certificate_checker.check_join(certificate, request))
        response = await self._handle_join(request, certificate)
        reply.respond(response)

    async def _snapshot(self, request: pb.SnapshotRequest, reply: ReplyStream) -> None:
        handshake = handshake_from_wire(request)
        # Unlike `Link`, this call skips `_confirm`, the check that the caller is not a clone of a member. That check
        # needs the caller to answer this node's handshake. But the caller may need the snapshot in order to start, and
        # then it does not answer handshakes yet. Skipping the check is safe, because this call only reads, so a clone
        # could change nothing with it. Neither could a caller whose log sequence is in doubt.
        rejection = self._check_handshake(handshake, reply.connection.certificate)
        if rejection is not None and not rejection.is_unconfirmed:
            raise CallRejected(Code.PERMISSION_DENIED, rejection.reason)
        # Lift the limits that apply to unknown callers.
        reply.connection.account.exempt()
        await send_snapshot(self._open_snapshot, request, reply, peer=node_id_of(handshake.acceptor_id))

    def _check_handshake(self, handshake: Handshake, certificate: Certificate | None) -> HandshakeRejection | None:
        """Return the rejection of a handshake, or None. A node that is starting or stopping rejects all handshakes."""
        if self._closing:
            return HandshakeRejection(_SHUTTING_DOWN)
        if not self._accepts_cluster_calls:
            return HandshakeRejection(_STILL_STARTING)
        return self._verify_member(handshake, certificate)

    def _verify_member(self, handshake: Handshake, certificate: Certificate | None) -> HandshakeRejection | None:
        """Return why the caller is not accepted as a member, or None. This does not detect a clone of a member."""
        # Verify the handshake before the certificate. That way, a node that has been replaced is told so and exits,
        # even if its certificate no longer matches the member's address.
        #
        # This order is safe, because `_verify` only returns a verdict. This node acts on the verdict in two cases: it
        # serves the caller, as `_snapshot` does even for an unconfirmed one, or it records that the caller has
        # diverged. In both cases, the certificate is checked first.
        rejection = self._verify(handshake)
        would_have_effect = rejection is None or rejection.is_unconfirmed or rejection.diverged_slot is not None
        if certificate is not None and would_have_effect:
            rejection = self._certificate_checker.check_handshake(certificate, handshake) or rejection
        return rejection

    def _on_frame(self, stream: "_LinkHandler", data: bytes) -> None:
        """Handle one gRPC message of a `Link` stream, which holds a handshake, peer messages, or both."""
        frame = parse_frame(data)
        if stream.handshake is None:
            self._on_first_frame(stream, frame)
            return

        self.bytes_received[stream.handshake.acceptor_id] += len(data)
        messages = decode_messages(frame)
        if frame.HasField("handshake"):
            handshake = handshake_from_wire(frame)
            _check_refresh(stream.handshake, handshake)
            self._reject_if_diverged(handshake)
            stream.handshake = handshake
            self._on_handshake(handshake)
        if messages:
            self._on_messages(stream.handshake.acceptor_id, messages)

    def _reject_if_diverged(self, handshake: Handshake) -> None:
        rejection = self._verify(handshake)
        if rejection is not None and rejection.diverged_slot is not None:
            self._on_diverged(handshake.acceptor_id, rejection.diverged_slot)
            raise CallRejected(Code.FAILED_PRECONDITION, rejection.reason)

    def _on_first_frame(self, stream: "_LinkHandler", frame: pb.Frame) -> None:
        """Accept or reject the handshake that opens a `Link` stream."""
        handshake = handshake_from_wire(frame)
        reply = stream.reply
        if frame.messages:
            raise MalformedMessage(f"received {len(frame.messages)} messages before the handshake was accepted")
        if not self._accepts_cluster_calls:
            self._note_early_caller(handshake, reply.connection.certificate)
            raise CallRejected(Code.UNAVAILABLE, _STILL_STARTING)

        rejection = self._confirm(handshake, self._check_handshake(handshake, reply.connection.certificate))
        response = pb.HandshakeReply(
            accepted=rejection is None,
            acceptor_id=self._acceptor_id,
            incarnation=self._incarnation,
            start_id=self._start_id,
            protocol_version=PROTOCOL_VERSION,
        )
        if rejection is not None:
            if rejection.is_unconfirmed:
                self._on_unconfirmed(handshake, reply.connection.host)
            elif rejection.diverged_slot is not None:
                self._on_diverged(handshake.acceptor_id, rejection.diverged_slot)
            _log_rejection(rejection, reply.connection, handshake.channel)
            response.MergeFrom(rejection_to_wire(rejection))
            reply.respond(response)
            return

        self._register(stream, handshake)
        reply.connection.account.exempt()  # an accepted peer is trusted
        reply.send_nowait(response.SerializeToString())
        reply.start_acknowledging(lambda: self._heard_from(handshake.acceptor_id, handshake.channel))
        self._on_handshake(handshake)

    def _note_early_caller(self, handshake: Handshake, certificate: Certificate | None) -> None:
        """Record the address of a peer that calls while this node is still starting.

        The call is refused in any case. The address is recorded only if the caller passes the checks of its identity.
        """
        if not self._knows_members:
            self._on_early_call(handshake)
            return
        rejection = self._confirm(handshake, self._verify_member(handshake, certificate))
        if rejection is None:
            self.early_callers[node_id_of(handshake.acceptor_id)] = handshake.address

    def _register(self, stream: "_LinkHandler", handshake: Handshake) -> None:
        """Record an accepted stream, and end the peer's streams that it replaces."""
        stream.handshake = handshake
        for channel in Channel:
            old_stream = self._streams.get((handshake.acceptor_id, channel))
            if old_stream is None:
                continue
            assert old_stream.handshake is not None
            if channel is handshake.channel or old_stream.handshake.incarnation < handshake.incarnation:
                del self._streams[handshake.acceptor_id, channel]
                old_stream.reply.end(Code.ABORTED, f"replaced by a newer stream of incarnation {handshake.incarnation}")
        self._streams[handshake.acceptor_id, handshake.channel] = stream

    def _unregister(self, stream: "_LinkHandler", handshake: Handshake) -> None:
        """Forget a stream that has ended. If it was the peer's current consensus stream, report the loss."""
        key = (handshake.acceptor_id, handshake.channel)
        if self._streams.get(key) is not stream:
            return  # replaced, so the peer is still connected
        del self._streams[key]
        if handshake.channel is Channel.CONSENSUS and not self._closing:
            self._on_lost(handshake.acceptor_id)


def _log_rejection(rejection: HandshakeRejection, connection: InboundConnection, channel: Channel) -> None:
    # No warning is needed if the handshake's incarnation or log sequence is too low. The handshake may merely have been
    # delayed, and come from a process that has exited since. If the peer really runs on an old copy of its log, the
    # peer itself logs a warning when it gets the rejection.
    may_be_late = rejection.incarnation_seen or rejection.log_sequence_seen
    # Nor is a warning needed if the caller is rejected as unconfirmed, because every caller is unconfirmed until this
    # node has dialed it in return. `UnconfirmedCallers` tracks the callers that stay unconfirmed.
    level = logging.DEBUG if may_be_late or rejection.is_unconfirmed else logging.WARNING
    fields = {"address": str(connection), "channel": channel.value, "reason": rejection.reason}
    logger.log(level, "rejected peer handshake", extra=fields)


def _deny_if(problem: str | None) -> None:
    if problem is not None:
        logger.warning("rejected peer request", extra={"reason": problem})
        raise CallRejected(Code.PERMISSION_DENIED, problem)


def _check_refresh(previous: Handshake, handshake: Handshake) -> None:
    """Check that a refreshed handshake keeps the peer's identity and does not lower its log sequence."""
    for field in _IMMUTABLE_HANDSHAKE_FIELDS:
        old = getattr(previous, field)
        new = getattr(handshake, field)
        if old != new:
            if isinstance(old, bytes):
                old = old.hex()
                new = new.hex()
            raise MalformedMessage(f"{field} changed from {old} to {new} within a stream")
    if handshake.log_sequence < previous.log_sequence:
        raise MalformedMessage(f"log sequence decreased from {previous.log_sequence} to {handshake.log_sequence}")


@dataclass(slots=True, eq=False)
class _LinkHandler:
    """Serves one `Link` call, by passing its frames to the `PeerListener`."""

    reply: ReplyStream
    on_frame: Callable[["_LinkHandler", bytes], None]
    unregister: Callable[["_LinkHandler", Handshake], None]
    # The latest accepted handshake, or None before the first.
    handshake: Handshake | None = None

    def on_message(self, message: bytes) -> None:
        try:
            self.on_frame(self, message)
        except MalformedMessage as error:
            peer = None if self.handshake is None else node_id_of(self.handshake.acceptor_id)
            fields = {"peer": peer, "address": str(self.reply.connection), "reason": str(error)[:1000]}
            logger.error("closing malformed peer stream", extra=fields)
            raise CallRejected(Code.INVALID_ARGUMENT, str(error)) from error

    def on_half_close(self) -> None:
        self.reply.end()

    def on_end(self) -> None:
        if self.handshake is not None:
            self.unregister(self, self.handshake)


@dataclass(slots=True, eq=False)
class _SingleRequestHandler:
    """Serves a call that has one request message. `handle` runs in a task, and must end the call."""

    request_class: type[Message]
    handle: Callable[[Any, ReplyStream], Awaitable[None]]
    reply: ReplyStream
    running_tasks: set[asyncio.Task[None]]
    task: asyncio.Task[None] | None = None

    def on_message(self, message: bytes) -> None:
        if self.task is not None:
            raise CallRejected(Code.INVALID_ARGUMENT, f"a second {self.request_class.__name__} in one call")
        self.task = self.reply.connection.account.spawn(self._respond(message))
        self.running_tasks.add(self.task)
        self.task.add_done_callback(self.running_tasks.discard)

    def on_half_close(self) -> None:
        if self.task is None:
            self.reply.end(Code.INVALID_ARGUMENT, f"missing {self.request_class.__name__}")

    def on_end(self) -> None:
        if self.task is not None:
            self.task.cancel()

    async def _respond(self, message: bytes) -> None:
        try:
            await self.handle(self.request_class.FromString(message), self.reply)
        except (DecodeError, MalformedMessage) as error:
            logger.warning("malformed peer request", extra={"address": str(self.reply.connection), "reason": error})
            self.reply.end(Code.INVALID_ARGUMENT, f"malformed {self.request_class.__name__}")
        except CallRejected as rejection:
            self.reply.end(rejection.status, rejection.text)
