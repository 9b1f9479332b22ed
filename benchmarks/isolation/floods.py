"""The floods. Each runs in a process of its own, so that it does not delay the bystander's event loop.

    python -m benchmarks.isolation.floods NAME TARGET_AS_JSON

The process prints a line after its first write or successful call, floods until its standard input closes, and then
prints the number of bytes or calls. A flood reconnects whenever the server disconnects it.
"""

import asyncio
import itertools
import json
import socket
import ssl
import sys
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Literal, NamedTuple

from kvproto.etcd import election_pb2, lock_pb2
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.session_pb2 import ClientBatch, Read

from benchmarks import BenchmarkError
from benchmarks.isolation import inputs
from benchmarks.isolation.inputs import GZIP, HANDSHAKE, call, calls, header_block, message
from benchmarks.load.channel import Channel
from kvstore.net.http2 import frames
from kvstore.net.http2.frames import frame
from kvstore.net.ports import HOST

PREFIX: Final = b"flood/"
"""The keys that the flooding user may use."""
DATA_PREFIX: Final = PREFIX + b"data/"
"""`DATA_KEYS` keys of `DATA_VALUE_BYTES` each must exist under this prefix."""
DATA_KEYS: Final = 4000
DATA_VALUE_BYTES: Final = 1000

_DATA_END: Final = PREFIX + b"data0"
_SESSION: Final = "/kvstore.session.v1.Session/Stream"
_REFLECTION: Final = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
_EMPTY_COMPARES: Final = b"\x0a\x00" * 780_000  # a `TxnRequest`
_ELECTION: Final = PREFIX + b"election"
_LARGE_BYTES: Final = 1_400_000
_RECONNECT_S: Final = 0.01


class Target(NamedTuple):
    """A node's ports on loopback, and the token of the flooding user. Only the metrics port is plaintext."""

    client_port: int
    peer_port: int
    metrics_port: int
    ca_cert: str
    token: str

    @property
    def login(self) -> inputs.Headers:
        """The gRPC metadata of the flooding user."""
        return (("token", self.token),)

    def tls(self, protocol: str) -> ssl.SSLContext:
        """Return the settings of a client without a certificate."""
        context = ssl.create_default_context(cafile=self.ca_cert)
        context.set_alpn_protocols([protocol])
        return context


class _Sink(asyncio.Protocol):
    def __init__(self) -> None:
        self.closed = asyncio.Event()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.closed.set()


@dataclass(frozen=True, slots=True)
class RawFlood:
    """Sends the same bytes on each of its connections, and replaces a connection after `hold_s`.

    `setup` returns the writes, as method and request, that store what the flood reads.
    """

    description: str
    build: Callable[[Target], bytes]
    _: KW_ONLY
    port: Literal["client", "peer", "metrics"] = "client"
    connections: int = 1
    hold_s: float = 0.5
    reads: bool = True
    uses_tls: bool = True
    setup: Callable[[], list[tuple[str, Any]]] = list

    def prepare(self, target: Target, count: Callable[[int], None]) -> list[Awaitable[None]]:
        """Return one endless coroutine per connection."""
        data = self.build(target)
        protocol = "h2" if data.startswith(frames.PREFACE) else "http/1.1"
        tls = target.tls(protocol) if self.uses_tls and self.port != "metrics" else None

        async def flood() -> None:
            while True:
                with suppress(OSError):  # includes the timeout
                    transport, sink = await _connect(getattr(target, f"{self.port}_port"), _Sink, tls, self.reads)
                    try:
                        transport.write(data)
                        count(max(1, len(data)))
                        await asyncio.wait_for(sink.closed.wait(), self.hold_s)
                    finally:
                        transport.abort()
                await asyncio.sleep(_RECONNECT_S)

        return [flood() for _ in range(self.connections)]


@dataclass(frozen=True, slots=True)
class CallFlood:
    """Keeps `in_flight` copies of a well-formed call going on each connection, as the flooding user.

    With `watches`, each connection also has that many watch streams on the key that the floods put.
    """

    description: str
    method: str
    request: Any
    _: KW_ONLY
    in_flight: int
    connections: int = 4
    watches: int = 0

    def prepare(self, target: Target, count: Callable[[int], None]) -> list[Awaitable[None]]:
        """Return one endless coroutine per connection."""

        async def repeat(channel: Channel) -> None:
            while True:
                response = channel.call(self.method, self.request)  # raises once the connection is lost
                with suppress(BenchmarkError):
                    await response
                    count(1)

        async def flood() -> None:
            while True:
                with suppress(OSError):
                    _, channel = await _connect(target.client_port, lambda: Channel(target.login), target.tls("h2"))
                    watch = rpc.WatchRequest(create_request={"key": _HOT_PUT.key})
                    streams = [
                        channel.call("Watch/Watch", watch, on_message=lambda _: None) for _ in range(self.watches)
                    ]
                    repeats = [repeat(channel) for _ in range(self.in_flight)]
                    await asyncio.gather(*streams, *repeats, return_exceptions=True)
                await asyncio.sleep(_RECONNECT_S)

        return [flood() for _ in range(self.connections)]


@dataclass(frozen=True, slots=True)
class ResetFlood:
    """Starts `in_flight` Lock calls on each connection as the flooding user, resets them, and starts anew."""

    description: str
    request: lock_pb2.LockRequest
    _: KW_ONLY
    in_flight: int
    connections: int = 4
    hold_s: float = 0.05

    def prepare(self, target: Target, count: Callable[[int], None]) -> list[Awaitable[None]]:
        """Return one endless coroutine per connection."""
        block, cancel = header_block("/v3lockpb.Lock/Lock", target.login), frames.ErrorCode.CANCEL.to_bytes(4)
        body = message(self.request.SerializeToString())
        grant = message(rpc.LeaseGrantRequest(ID=self.request.lease, TTL=600).SerializeToString())

        async def repeat(transport: asyncio.Transport) -> None:
            stream_ids = itertools.count(3, 2)
            transport.write(calls(1, header_block("Lease/LeaseGrant", target.login), grant))
            while not transport.is_closing():
                wave = [] if transport.get_write_buffer_size() else list(itertools.islice(stream_ids, self.in_flight))
                transport.write(b"".join(call(n, block, body) for n in wave))
                count(len(wave))
                await asyncio.sleep(self.hold_s)
                transport.write(b"".join(frame(frames.RST_STREAM, 0, n, cancel) for n in wave))

        async def flood() -> None:
            while True:
                with suppress(OSError):
                    transport, _ = await _connect(target.client_port, _Sink, target.tls("h2"))
                    await repeat(transport)
                await asyncio.sleep(_RECONNECT_S)

        return [flood() for _ in range(self.connections)]


async def _connect(
    port: int, protocol: Callable[[], Any], tls: ssl.SSLContext | None, reads: bool = True
) -> tuple[asyncio.Transport, Any]:
    transport, connection = await asyncio.get_running_loop().create_connection(protocol, HOST, port, ssl=tls)
    if not reads:
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        transport.pause_reading()
    return transport, connection


def _indexed_commas(_target: Target) -> bytes:
    start = header_block("KV/Range")
    output = HANDSHAKE + call(1, start + inputs.indexed_header("a-bin", "," * 4000))
    for n in range(1, 101):  # every block differs, so that no cache helps
        output += call(2 * n + 1, header_block("KV/Range", [("n", str(n))]) + inputs.NEWEST_INDEXED_HEADER * 16)
    return output


def _denied_member_adds(_target: Target) -> bytes:
    request = rpc.MemberAddRequest(peerURLs=["\U0001f600" * 256] * 4)  # JSON needs 12 bytes for each character
    return calls(600, header_block("Cluster/MemberAdd", GZIP), message(request.SerializeToString(), compress=True))


def _unread_watches(target: Target) -> bytes:
    request = rpc.WatchRequest(create_request={"key": DATA_PREFIX, "range_end": _DATA_END, "start_revision": 1})
    return calls(100, header_block("Watch/Watch", target.login), message(request.SerializeToString()), end=False)


def _unread_ranges(target: Target) -> bytes:
    request = rpc.RangeRequest(key=DATA_PREFIX, range_end=_DATA_END)
    return calls(200, header_block("KV/Range", target.login), message(request.SerializeToString()))


def _many_watches(target: Target) -> bytes:
    create = rpc.WatchRequest(create_request={"key": PREFIX, "range_end": _DATA_END, "start_revision": 1})
    return calls(1, header_block("Watch/Watch", target.login), message(create.SerializeToString()) * 20_000, end=False)


def _wrong_passwords(_target: Target) -> bytes:
    request = rpc.AuthenticateRequest(name="root", password="wrong")
    return calls(50, header_block("Auth/Authenticate"), message(request.SerializeToString()))


def _resets(_target: Target) -> bytes:
    block, cancel = header_block("KV/Range"), frames.ErrorCode.CANCEL.to_bytes(4)
    return HANDSHAKE + b"".join(
        call(n, block, message(b"\x0a\x01k"), end=False) + frame(frames.RST_STREAM, 0, n, cancel)
        for n in range(1, 20_000, 2)
    )


def _huffman_headers(_target: Target) -> bytes:
    block = header_block("KV/Range", [("a", "0" * 4000)] * 15, huffman=True)
    return HANDSHAKE + b"".join(call(2 * n + 1, block + b"\x00\x01n\x02%02d" % n) for n in range(20))


def _largest_txn() -> rpc.TxnRequest:
    request = rpc.TxnRequest(compare=[rpc.Compare(key=PREFIX)] * 64)
    for count in (24, 25):
        request = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=request)] * count)
    return request


def _largest_txns(target: Target, count: int = 50) -> bytes:
    request = _largest_txn()
    request.success.add().request_put.CopyFrom(_HOT_PUT)
    return calls(
        count, header_block("KV/Txn", (*GZIP, *target.login)), message(request.SerializeToString(), compress=True)
    )


def _session_txns(target: Target) -> bytes:
    batch = ClientBatch(reads=[Read(txn=rpc.TxnRequest(compare=[rpc.Compare(key=b"k")] * 128))] * 3000)
    body = b"".join(message(one.SerializeToString(), compress=True) for one in (ClientBatch(open={}), batch))
    return calls(20, header_block(_SESSION, (*GZIP, *target.login)), body, end=False)


def _unread_session(target: Target) -> bytes:
    large = ClientBatch(reads=[Read(range={"key": DATA_PREFIX, "range_end": _DATA_END})] * 8)
    small = ClientBatch(reads=[Read(txn=rpc.TxnRequest(compare=[rpc.Compare()] * 45_000))])
    first, second, other = (
        message(one.SerializeToString(), compress=True) for one in (ClientBatch(open={}), large, small)
    )
    return calls(1, header_block(_SESSION, (*GZIP, *target.login)), first + second + other * 1000, end=False)


def _json_txn(headers: inputs.Headers) -> bytes:
    return inputs.post("/v3/kv/txn", b'{"compare":[%b{}]}' % (b"{}," * 1_000_000), headers)


def _unread_txns(target: Target, *writes: rpc.RequestOp) -> bytes:
    request = rpc.TxnRequest(success=[*_LARGE_READS, *writes])
    return calls(100, header_block("KV/Txn", target.login), message(request.SerializeToString()))


def _unread_small_writes(target: Target) -> bytes:
    request = rpc.TxnRequest(success=[{"request_put": _HOT_PUT}, {"request_range": {"key": _SMALL_PUT.key}}])
    return calls(2000, header_block("KV/Txn", target.login), message(request.SerializeToString()))


def _add_large_candidates() -> list[tuple[str, Any]]:
    return [("KV/Put", rpc.PutRequest(key=b"%b/%d" % (_ELECTION, n), value=bytes(1_000_000))) for n in range(20)]


def _observers(target: Target) -> bytes:
    request = election_pb2.LeaderRequest(name=_ELECTION)
    return calls(40, header_block("/v3electionpb.Election/Observe", target.login), message(request.SerializeToString()))


def _large_campaigns(target: Target) -> bytes:
    request = election_pb2.CampaignRequest(name=PREFIX + b"campaign", lease=1, value=bytes(_LARGE_BYTES))
    headers = header_block("/v3electionpb.Election/Campaign", (*GZIP, *target.login))
    return calls(40, headers, message(request.SerializeToString(), compress=True))


def _json_ranges(target: Target) -> bytes:
    body = json.dumps({"key": b64encode(DATA_PREFIX).decode(), "range_end": b64encode(_DATA_END).decode()})
    return inputs.post("/v3/kv/range", body.encode(), [("Authorization", target.token)]) * 30


def _txn_of_puts() -> rpc.TxnRequest:
    groups = ([{"request_put": {"key": PREFIX + b"txn/%d.%d" % (i, j)}} for j in range(20)] for i in range(100))
    return rpc.TxnRequest(success=[{"request_txn": {"success": puts}} for puts in groups])


_LARGE_READS: Final = [rpc.RequestOp(request_range={"key": DATA_PREFIX, "range_end": _DATA_END})] * 3
_RANGE: Final = message(rpc.RangeRequest(key=b"k").SerializeToString())
_HOT_PUT: Final = rpc.PutRequest(key=PREFIX + b"hot", value=bytes(256))
_SMALL_PUT: Final = rpc.PutRequest(key=PREFIX + b"small", value=bytes(15_000))

FLOODS: Final[dict[str, RawFlood | CallFlood | ResetFlood]] = {
    # Without logging in
    "indexed-headers": RawFlood("HPACK references to a header of 4,000 commas", _indexed_commas),
    "tiny-chunks": RawFlood(
        "POSTs of 80,000 one-byte chunks to the metrics port",
        lambda _: inputs.chunked_post("/metrics", [b"x"] * 80_000),
        port="metrics",
        connections=8,
    ),
    "gzip-txns": RawFlood(
        "Compressed transactions of 780,000 compares",
        lambda _: calls(10, header_block("KV/Txn", GZIP), message(_EMPTY_COMPARES, compress=True)),
        hold_s=2,
    ),
    "unread-scrapes": RawFlood(
        "Pipelined scrapes that are never read",
        lambda _: inputs.get("/metrics") * 2000,
        port="metrics",
        connections=16,
        hold_s=60,
        reads=False,
    ),
    "unfinished-calls": RawFlood(
        "32,000 calls that never finish",
        lambda _: calls(2000, header_block("KV/Range"), _RANGE, end=False),
        connections=16,
        hold_s=60,
    ),
    "denied-calls": RawFlood("Denied MemberAdd calls with long URLs", _denied_member_adds),
    # As a user
    "puts": CallFlood("Puts, 4,096 in flight", "KV/Put", _HOT_PUT, in_flight=1024),
    "ranges": CallFlood(
        "Ranges of 4 MB, 32 in flight", "KV/Range", rpc.RangeRequest(key=DATA_PREFIX, range_end=_DATA_END), in_flight=8
    ),
    "watches": CallFlood("Puts to a key with 1,000 watch streams", "KV/Put", _HOT_PUT, in_flight=4, watches=250),
    "unread-watches": RawFlood(
        "1,000 watch streams that are never read", _unread_watches, connections=10, hold_s=60, reads=False
    ),
    "unread-ranges": RawFlood(
        "Ranges of 4 MB that are never read", _unread_ranges, connections=16, hold_s=60, reads=False
    ),
    "unread-txns": RawFlood(
        "Read-only transactions of 12 MB that are never read", _unread_txns, connections=8, hold_s=60, reads=False
    ),
    "unread-writes": RawFlood(
        "Writes that return 12 MB and are never read",
        lambda target: _unread_txns(target, rpc.RequestOp(request_put=_HOT_PUT)),
        connections=8,
        hold_s=60,
        reads=False,
    ),
    "unread-json": RawFlood(
        "JSON ranges of 4 MB that are never read", _json_ranges, connections=40, hold_s=60, reads=False
    ),
    "large-puts": CallFlood(
        "Puts of 1 MB, 64 in flight",
        "KV/Put",
        rpc.PutRequest(key=PREFIX + b"large", value=bytes(1 << 20)),
        in_flight=16,
    ),
    "large-txns": CallFlood("Transactions of 2,000 puts, 8 in flight", "KV/Txn", _txn_of_puts(), in_flight=2),
    "leases": CallFlood(
        "Lease grants, 1,000 in flight", "Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=2), in_flight=250
    ),
}
"""The floods of the benchmark, which the tests also run."""

MORE_FLOODS: Final[dict[str, RawFlood | CallFlood | ResetFlood]] = {
    "pings": RawFlood("PING frames", lambda _: HANDSHAKE + frame(frames.PING, 0, 0, bytes(8)) * 50_000, connections=8),
    "settings": RawFlood(
        "Changes of the window size with 2,000 open calls",
        lambda target: (
            calls(2000, header_block("Watch/Watch", target.login), end=False)
            + frame(frames.SETTINGS, 0, 0, b"\0\4\0\0\0\1\0\4\0\1\0\0" * 1000) * 200
        ),
        connections=4,
    ),
    "resets": RawFlood("Calls that are reset at once", _resets, connections=8),
    "huffman-headers": RawFlood("Huffman-coded headers of 60 kB", _huffman_headers, connections=8),
    "tiny-frames": RawFlood(
        "Logins in one-byte DATA frames",
        lambda _: calls(10, header_block("Auth/Authenticate"), message(bytes(4000)), frame_bytes=1),
        connections=8,
    ),
    "handshakes": RawFlood("TLS handshakes", lambda _: HANDSHAKE, connections=64, hold_s=0),
    "idle-connections": RawFlood(
        "Connections that stay silent", lambda _: b"", connections=900, hold_s=60, uses_tls=False
    ),
    "idle-probes": RawFlood("Unfinished probes", lambda _: b"GET /li", port="metrics", connections=200, hold_s=60),
    "idle-peers": RawFlood(
        "Silent connections to the peer port", lambda _: b"", port="peer", connections=900, hold_s=60, uses_tls=False
    ),
    "peer-handshakes": RawFlood(
        "TLS handshakes on the peer port", lambda _: HANDSHAKE, port="peer", connections=64, hold_s=0
    ),
    "probes": RawFlood("Pipelined probes", lambda _: inputs.get("/readyz") * 2000, port="metrics", connections=64),
    "pipelined-posts": RawFlood(
        "Pipelined POSTs of 3 kB", lambda _: inputs.post("/livez", bytes(3000)) * 1400, port="metrics", connections=8
    ),
    "long-queries": RawFlood(
        "Probes with 30,000 parameters",
        lambda _: inputs.get("/livez?" + "a&" * 30_000) * 20,
        port="metrics",
        connections=16,
    ),
    "wrong-passwords": RawFlood("Logins with a wrong password", _wrong_passwords, connections=8),
    "reflection": RawFlood(
        "Reflection requests",
        lambda _: calls(20, header_block(_REFLECTION), message(b"\x22\x0fetcdserverpb.KV") * 1000, end=False),
        connections=4,
        hold_s=5,
    ),
    "json-logins": RawFlood(
        "JSON logins with a million values",
        lambda _: inputs.post("/v3/auth/authenticate", b"{}" * 1_000_000),
        connections=8,
    ),
    "json-txns": RawFlood("JSON transactions of a million compares", lambda _: _json_txn(()), connections=8),
    "user-json-txns": RawFlood(
        "A user's JSON transactions of a million compares",
        lambda target: _json_txn([("Authorization", target.token)]),
        connections=8,
        hold_s=5,
    ),
    "user-gzip-txns": RawFlood(
        "A user's compressed transactions of 780,000 compares",
        lambda target: calls(
            50, header_block("KV/Txn", (*GZIP, *target.login)), message(_EMPTY_COMPARES, compress=True)
        ),
        connections=4,
        hold_s=5,
    ),
    "user-session": RawFlood(
        "A session stream with 780,000 reads per batch",
        lambda target: calls(
            20,
            header_block(_SESSION, (*GZIP, *target.login)),
            message(b"\x0a\x00", compress=True) + message(b"\x1a\x00" * 780_000, compress=True),
            end=False,
        ),
        hold_s=2,
    ),
    "user-nested-txns": RawFlood("The largest valid transactions", _largest_txns, connections=4, hold_s=5),
    "user-session-txns": RawFlood("Session batches of 390,000 compares", _session_txns, hold_s=2),
    "unread-session": RawFlood("Session reads that are never read", _unread_session, hold_s=60, reads=False),
    "many-watches": RawFlood("20,000 watches of the history per stream", _many_watches, connections=4, hold_s=60),
    "unread-small-writes": RawFlood(
        "32,000 writes that return 15 kB and are never read",
        _unread_small_writes,
        connections=16,
        hold_s=60,
        reads=False,
        setup=lambda: [("KV/Put", _SMALL_PUT)],
    ),
    "observers": RawFlood(
        "Observers of an election whose candidates have 20 MB", _observers, hold_s=60, setup=_add_large_candidates
    ),
    "abandoned-txns": RawFlood(
        "Waves of the largest transactions, whose client hangs up", lambda target: _largest_txns(target, 40), hold_s=1
    ),
    "abandoned-campaigns": RawFlood(
        "Waves of campaigns of 1.4 MB, whose client hangs up", _large_campaigns, hold_s=0.1
    ),
    "reset-locks": ResetFlood("Lock calls that are reset", lock_pb2.LockRequest(name=PREFIX), in_flight=500),
    "reset-long-locks": ResetFlood(
        "Lock calls with a name of 300 kB that are reset",
        lock_pb2.LockRequest(name=PREFIX + bytes(300_000), lease=7),
        in_flight=16,
    ),
}
"""Other floods of the same kinds, which only the tests run."""


async def _flood(name: str, target: Target) -> None:
    counts: list[int] = []

    def count(sent: int) -> None:
        if not counts:
            print("started", flush=True)
        counts.append(sent)

    flood = (FLOODS | MORE_FLOODS)[name]
    if isinstance(flood, RawFlood) and (writes := flood.setup()):
        transport, channel = await _connect(target.client_port, lambda: Channel(target.login), target.tls("h2"))
        for method, request in writes:
            await channel.call(method, request)
        transport.close()
    senders = flood.prepare(target, count)
    stopped = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    done, _ = await asyncio.wait([stopped, *map(asyncio.ensure_future, senders)], return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()
    print(sum(counts), flush=True)


if __name__ == "__main__":
    asyncio.run(_flood(sys.argv[1], Target(*json.loads(sys.argv[2]))))
