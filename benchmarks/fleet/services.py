"""A fleet of services on one event loop. Each has one connection, one watch, and one stream that renews its lease.

A client library would cost more CPU time than the servers, so the services send prepared HTTP/2 frames, and decode no
headers: a call has failed if it ends without a response. After any failure, a service connects to another endpoint
within a second and renews at once. With a password it logs in on every connection, as etcd's Go client does.
"""

import asyncio
import itertools
import math
import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from ipaddress import IPv4Address
from random import Random
from typing import Any, Final, Self

import hpack
from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks import BenchmarkError
from kvstore.net.http2 import frames

PREFIX: Final = "fleet/"
MEMBERS_PREFIX: Final = f"{PREFIX}members/"
RENEWALS_PER_TTL: Final = 3

_WATCHED_KEY: Final = f"{PREFIX}config".encode()
_HISTORY_KEYS: Final = [f"{PREFIX}other/{number}".encode() for number in range(100)]
_FIRST_ADDRESS: Final = IPv4Address("127.1.0.1")  # Linux takes all of 127/8 for loopback
_RECONNECT_MAX_S: Final = 1.0
_DIALS_MAX: Final = 128  # at a time; thousands of TLS handshakes in one pass of the event loop would stall all renewals
_POLL_S: Final = 0.05
_WAIT_MAX_S: Final = 60.0
_MESSAGE_PREFIX_BYTES: Final = 5  # gRPC's compression flag and message length
_GREETING: Final = (  # with windows that never need an update
    frames.PREFACE
    + frames.frame(frames.SETTINGS, 0, 0, b"\0\4" + frames.WINDOW_MAX.to_bytes(4))
    + frames.window_update(0, frames.WINDOW_MAX - frames.WINDOW_DEFAULT)
)


@cache
def _encode_headers(methods: tuple[str, ...]) -> bytes:
    """Return the header block for the last of a connection's calls, compressed as gRPC's own clients do it."""
    encoder = hpack.Encoder()
    for method in methods:
        pseudo_headers = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.{method}", ":authority": "kv"}
        block = encoder.encode([*pseudo_headers.items(), ("content-type", "application/grpc"), ("te", "trailers")])
    return block


def _encode_token(token: str) -> bytes:
    """Return a header field that leaves HPACK's table unchanged, so that it can follow any prepared block."""
    return hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple("token", token)], huffman=False)


def _encode_request(stream_id: int, request: Message, *, flags: int = 0) -> bytes:
    encoded = request.SerializeToString()
    return frames.frame(frames.DATA, flags, stream_id, len(encoded).to_bytes(_MESSAGE_PREFIX_BYTES) + encoded)


class FleetTimeout(BenchmarkError):
    """Some services were not served in time."""


class _Connection(asyncio.Protocol):
    """A gRPC connection for small messages, which closes as soon as one of its calls fails."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.token_header = b""
        self._stream_ids = itertools.count(1, 2)
        self._methods: tuple[str, ...] = ()  # of all calls so far
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._streams: dict[int, Callable[[bytes], None]] = {}
        self._partial_frame = b""
        self._partial_messages: dict[int, bytes] = {}

    async def call(self, method: str, request: Message) -> bytes:
        """Return the encoded response of a unary call, or raise `ConnectionError`."""
        stream_id = self._start(method, request, flags=frames.END_STREAM)
        self._calls[stream_id] = asyncio.get_running_loop().create_future()
        return await self._calls[stream_id]

    def open_stream(self, method: str, request: Message, on_response: Callable[[bytes], None]) -> int:
        """Start a stream with its first request and return its id, or raise `ConnectionError`."""
        stream_id = self._start(method, request, flags=0)
        self._streams[stream_id] = on_response
        return stream_id

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def _start(self, method: str, request: Message, *, flags: int) -> int:
        if self.closed.done():
            raise ConnectionError
        stream_id = next(self._stream_ids)
        self._methods += (method,)
        block = _encode_headers(self._methods) + self.token_header
        headers = frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, block)
        self.write(headers + _encode_request(stream_id, request, flags=flags))
        return stream_id

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.write(_GREETING)

    def connection_lost(self, _error: Exception | None) -> None:
        if not self.closed.done():
            self.closed.set_result(None)
        for response in self._calls.values():
            if not response.done():
                response.set_exception(ConnectionError())

    def data_received(self, data: bytes) -> None:
        data = self._partial_frame + data
        while len(data) >= frames.FRAME_HEADER_BYTES:
            length_high, length_low, kind, flags, stream_id = frames.unpack_frame_header(data, 0)
            end = frames.FRAME_HEADER_BYTES + (length_high << 8 | length_low)
            if end > len(data):
                break
            self._on_frame(kind, flags, stream_id, data[frames.FRAME_HEADER_BYTES : end])
            data = data[end:]
        self._partial_frame = data

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        ends_call = kind == frames.RST_STREAM or (kind == frames.HEADERS and flags & frames.END_STREAM)
        if kind == frames.DATA:
            self._on_data(stream_id, payload)
        elif kind == frames.PING and not flags & frames.ACK:
            self.write(frames.frame(frames.PING, frames.ACK, 0, payload))
        elif kind == frames.SETTINGS and not flags & frames.ACK:
            self.write(frames.frame(frames.SETTINGS, frames.ACK, 0))
        elif kind == frames.GOAWAY or (ends_call and (stream_id in self._calls or stream_id in self._streams)):
            self.transport.abort()

    def _on_data(self, stream_id: int, payload: bytes) -> None:
        data = self._partial_messages.pop(stream_id, b"") + payload
        while data:
            end = _MESSAGE_PREFIX_BYTES + int.from_bytes(data[:_MESSAGE_PREFIX_BYTES])
            if end > len(data):
                self._partial_messages[stream_id] = data
                return
            self._on_message(stream_id, data[_MESSAGE_PREFIX_BYTES:end])
            data = data[end:]

    def _on_message(self, stream_id: int, message: bytes) -> None:
        if stream_id in self._streams:
            self._streams[stream_id](message)
            return
        response = self._calls.pop(stream_id)
        if not response.cancelled():
            response.set_result(message)


class _Service:
    """Registers a key under a lease, renews the lease and watches another key. It replaces a lease that has ended.

    Attributes:
        renewed_at: When the latest renewal on the current connection was acknowledged.
        changed_at: When the watch last reported a change.
    """

    def __init__(self, fleet: "Fleet", number: int) -> None:
        self._fleet = fleet
        self._key = f"{MEMBERS_PREFIX}{number}".encode()
        self._address = str(_FIRST_ADDRESS + number % fleet.hosts)
        self._random = Random(number)
        self._lease_id = 0
        self._valid_from = math.inf  # when the grant or the latest answered renewal was sent, on any connection
        self._sent_at: deque[float] = deque()  # for each unanswered renewal on the current connection
        self._is_registered = False
        self._renewal = b""  # the frame for the current stream, if there is one
        self._next_revision = 0
        self.is_watching = False
        self.renewed_at = -math.inf
        self.changed_at = -math.inf

    async def run(self) -> None:
        fleet = self._fleet
        # Real services start at different times, so their renewals are spread evenly.
        self._schedule_renewal(time.monotonic() + self._random.uniform(0, fleet.renewal_interval_s))
        try:
            for endpoint in itertools.cycle(self._random.sample(fleet.endpoints, len(fleet.endpoints))):
                with suppress(OSError):
                    self.connection = await fleet.connect(endpoint, source=self._address)
                    await self._use_connection()
                await asyncio.sleep(self._random.uniform(0, _RECONNECT_MAX_S))
        finally:
            self._timer.cancel()

    async def _use_connection(self) -> None:
        try:
            await self._log_in()
            await self._hold_lease()
            watch = rpc.WatchCreateRequest(key=_WATCHED_KEY, start_revision=self._next_revision)
            self.connection.open_stream("Watch/Watch", rpc.WatchRequest(create_request=watch), self._on_watched)
            await self.connection.closed
        finally:
            self.connection.transport.abort()
            self._renewal = b""
            self._sent_at.clear()
            self.is_watching = False
            self.renewed_at = -math.inf

    async def _log_in(self) -> None:
        if self._fleet.login is not None:
            response = await self.connection.call("Auth/Authenticate", self._fleet.login)
            self.connection.token_header = _encode_token(rpc.AuthenticateResponse.FromString(response).token)

    async def _hold_lease(self) -> None:
        if self._lease_id and not self._is_registered:  # the put may have failed because the lease is gone
            renewal = rpc.LeaseKeepAliveRequest(ID=self._lease_id)
            self._sent_at.append(time.monotonic())
            self._on_renewed(await self.connection.call("Lease/LeaseKeepAlive", renewal))
        if not self._lease_id:
            self._valid_from = time.monotonic()
            response = await self.connection.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=self._fleet.ttl_s))
            self._lease_id = rpc.LeaseGrantResponse.FromString(response).ID
            self._is_registered = False
        renewal = rpc.LeaseKeepAliveRequest(ID=self._lease_id)
        self._sent_at.append(time.monotonic())
        stream_id = self.connection.open_stream("Lease/LeaseKeepAlive", renewal, self._on_renewed)
        self._renewal = _encode_request(stream_id, renewal)
        if not self._is_registered:
            await self.connection.call("KV/Put", rpc.PutRequest(key=self._key, value=b"up", lease=self._lease_id))
            self._is_registered = True

    def _schedule_renewal(self, due_at: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(due_at - time.monotonic(), self._renew, due_at)

    def _renew(self, due_at: float) -> None:
        self._schedule_renewal(due_at + self._fleet.renewal_interval_s)  # so that a stall leaves them spread
        if self._renewal:
            self._sent_at.append(time.monotonic())
            self.connection.write(self._renewal)

    def _on_renewed(self, message: bytes) -> None:
        sent_at = self._sent_at.popleft()
        if rpc.LeaseKeepAliveResponse.FromString(message).TTL > 0:
            self.renewed_at = time.monotonic()
            waited_s = self.renewed_at - self._valid_from
            self._fleet.longest_wait_s = max(self._fleet.longest_wait_s, waited_s)
            if waited_s > self._fleet.ttl_s:
                self._fleet.lost_leases += 1
            self._valid_from = sent_at
        elif self._lease_id:
            self._fleet.lost_leases += 1
            self._fleet.ended_leases += 1
            self._lease_id = 0
            self.connection.transport.abort()

    def _on_watched(self, message: bytes) -> None:
        response = rpc.WatchResponse.FromString(message)
        self.is_watching = not response.canceled
        if response.canceled:
            self.connection.transport.abort()
        elif response.events:
            self._next_revision = response.events[-1].kv.mod_revision + 1
            self.changed_at = time.monotonic()


class Fleet:
    """A context in which `size` services run. All start at once. A wait may raise `FleetTimeout`.

    Attributes:
        hosts: The number of addresses from which the services connect. By default, each has its own.
        ended_leases: How often a store has answered a renewal by saying that the lease is gone.
        lost_leases: Those, and how often a TTL has passed since a service sent its latest answered renewal. A real
            client has given up by then, even if the store still has the lease.
        longest_wait_s: The longest time from sending an answered renewal to the next answer. The caller may reset it.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        size: int,
        *,
        ttl_s: int,
        hosts: int = 0,
        tls: ssl.SSLContext | None = None,
        login: rpc.AuthenticateRequest | None = None,
    ) -> None:
        self.endpoints = endpoints
        self.ttl_s = ttl_s
        self.hosts = hosts or size
        self.renewal_interval_s = ttl_s / RENEWALS_PER_TTL
        self._tls = tls
        self._dialing = asyncio.Semaphore(_DIALS_MAX)
        self.login = login
        self.ended_leases = 0
        self.lost_leases = 0
        self.longest_wait_s = 0.0
        self._services = [_Service(self, number) for number in range(size)]

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(service.run()) for service in self._services]
        return self

    async def __aexit__(self, *_error: object) -> None:
        for task in self._tasks:
            task.cancel()
        for outcome in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    async def connect(self, endpoint: str, *, source: str) -> _Connection:
        """Open a connection for a service, or raise `OSError`."""
        host, _, port = endpoint.rpartition(":")
        loop = asyncio.get_running_loop()
        async with self._dialing:
            _, connection = await loop.create_connection(
                _Connection, host, int(port), ssl=self._tls, local_addr=(source, 0)
            )
        return connection

    async def wait_renewed(self) -> None:
        """Wait until every service has its watch and has renewed once more. By then, every lost lease is counted."""
        since = time.monotonic()
        await self._wait_for_each(lambda service: service.is_watching and service.renewed_at >= since, "renewed")

    async def write_history(self, changes: int) -> None:
        """Change keys that nobody watches, so that the watches resume far behind the store's revision."""
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=b"changed")) for key in _HISTORY_KEYS]
        for _ in range(changes // len(puts)):
            await self._services[0].connection.call("KV/Txn", rpc.TxnRequest(success=puts))

    async def broadcast(self) -> float:
        """Change the watched key, and return the seconds until the last service heard of that."""
        since = time.monotonic()
        await self._services[0].connection.call("KV/Put", rpc.PutRequest(key=_WATCHED_KEY, value=b"changed"))
        await self._wait_for_each(lambda service: service.changed_at >= since, "seen the change")
        return max(service.changed_at for service in self._services) - since

    async def _wait_for_each(self, condition: Callable[[_Service], bool], description: str) -> None:
        timeout_s = _WAIT_MAX_S + self.renewal_interval_s
        deadline = time.monotonic() + timeout_s
        for service in self._services:
            while not condition(service):
                if time.monotonic() > deadline:
                    count = sum(map(condition, self._services))
                    raise FleetTimeout(
                        f"only {count} of {len(self._services)} services have {description} after {timeout_s:.0f} s, "
                        f"and {self.lost_leases} leases were lost; try a smaller fleet"
                    )
                await asyncio.sleep(_POLL_S)
