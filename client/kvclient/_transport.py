"""Where the servers are, and how to connect to them.

The options of a channel carry two decisions. gRPC may not send anything again by itself: what is sent twice is decided
in ``decisions`` alone. And connecting is bounded apart from the call: an address that swallows packets then fails as
*not connected*, which is a safe thing to know about a write, instead of using up the whole deadline.

What both clients share beside the decisions: their settings, and where grpc's words become ours.

A gRPC stream that answers one request with many messages, and one way to say how it ended.
"""

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Final, Self, TypeAlias, TypeVar, cast

import grpc
import grpc.aio

from kvclient._calls import Call
from kvclient._retry import CLOSED_DURING_CALL, Failure, RetryState, cluster_change_failure, to_error, validate_timeout
from kvclient.errors import Code

__all__ = [
    "DEFAULT_ENDPOINT",
    "DEFAULT_TIMEOUT_S",
    "ClientContext",
    "ClusterIdentity",
    "ResponseStream",
    "answer_of",
    "channel_options",
    "closed_failure",
    "parse_endpoints",
    "remaining_s",
    "to_failure",
]

DEFAULT_ENDPOINT = "127.0.0.1:2379"
DEFAULT_PORT = 2379

CONNECT_TIMEOUT_MAX_S = 1.0
CONNECT_TIMEOUT_MIN_S = 0.05


def parse_endpoints(endpoints: str | Iterable[str]) -> tuple[str, ...]:
    """``"a:2379,b"`` or a list of such. ``http://`` is dropped, a missing port is 2379; raises ValueError."""
    parts = (
        endpoints.split(",") if isinstance(endpoints, str) else [part for item in endpoints for part in item.split(",")]
    )
    parsed = tuple(_parse_endpoint(part.strip()) for part in parts if part.strip())
    if not parsed:
        raise ValueError(f"no endpoint in {endpoints!r}; one looks like {DEFAULT_ENDPOINT}")
    return tuple(dict.fromkeys(parsed))


def _parse_endpoint(endpoint: str) -> str:
    scheme, separator, rest = endpoint.partition("://")
    if separator:
        if scheme.lower() != "http":
            raise ValueError(f"endpoint {endpoint!r}: only http:// is spoken here, not {scheme}://")
        endpoint = rest.rstrip("/")
    host, colon, port = endpoint.rpartition(":")
    if not colon or endpoint.endswith("]"):  # "host", "[::1]"
        host, port = endpoint, str(DEFAULT_PORT)
    if not host or "/" in endpoint or (":" in host and not host.startswith("[")):
        raise ValueError(
            f"endpoint {endpoint!r} is not host:port; an IPv6 address needs brackets: [::1]:{DEFAULT_PORT}"
        )
    if not (port.isascii() and port.isdigit() and 0 < int(port) <= 65535):
        raise ValueError(f"endpoint {endpoint!r}: the port {port!r} is not between 1 and 65535")
    return f"{host}:{port}"


def channel_options(endpoints: Sequence[str], *, timeout_s: float) -> list[tuple[str, int]]:
    """Options for one channel; ``timeout_s`` is a whole call's: connecting gets a share, so that all can be tried."""
    share_s = timeout_s / (len(endpoints) + 1)
    connect_ms = int(1000 * min(CONNECT_TIMEOUT_MAX_S, max(CONNECT_TIMEOUT_MIN_S, share_s)))
    return [
        ("grpc.enable_retries", 0),
        ("grpc.service_config_disable_resolution", 1),  # nor may a DNS record tell it to
        ("grpc.min_reconnect_backoff_ms", connect_ms),  # despite its name: how long one attempt to connect may last
        ("grpc.initial_reconnect_backoff_ms", 50),
        ("grpc.max_reconnect_backoff_ms", 1000),
        ("grpc.max_receive_message_length", -1),  # else the answer to a write that was done could be thrown away
        ("grpc.max_send_message_length", -1),  # the server says what is too large
        # A vanished server is noticed within ten seconds, during calls only. etcd hangs up on whoever pings more often
        # than every five. Of the two timeouts older versions of the library go by the first, newer ones by the second.
        ("grpc.keepalive_time_ms", 6_000),
        ("grpc.keepalive_timeout_ms", 4_000),
        ("grpc.http2.ping_timeout_ms", 4_000),
        ("grpc.http2.max_pings_without_data", 0),  # also while a watch waits for hours, and neither side says a word
        ("grpc.enable_http_proxy", 0),  # a proxy from the environment is meant for the web, not for a cluster
        ("grpc.use_local_subchannel_pool", 1),  # one client's back-off is not another's
    ]


DEFAULT_TIMEOUT_S = 5.0

# How long a server may keep a session's requests without a word before another one is asked; where there is no other
# one, only for as long as it takes to be sure that this connection is dead.
STALL_TIMEOUT_MIN_S = 0.25
STALL_TIMEOUT_MAX_S = 2.0
STALL_TIMEOUT_SINGLE_S = 10.0

T = TypeVar("T")


class ClusterIdentity:
    """Tracks which cluster a client is talking to. Used only on the client's event loop.

    Attributes:
        id: The cluster id in the latest response from a node with a leader; 0 before the first one.
        listeners: Callbacks that receive a description of each change of `id`.
    """

    def __init__(self) -> None:
        self.id = 0
        self.listeners: set[Callable[[Failure], None]] = set()

    def observe(self, cluster_id: int, *, endpoint: str, expected: int = 0) -> None:
        """Record the cluster id of a response and notify the listeners if it changed.

        Args:
            cluster_id: The id in the response; 0 is ignored.
            endpoint: The server that responded.
            expected: The cluster that the caller's watch or lease belongs to, or 0 for any.

        Raises:
            ClusterChanged: If the response is not from the expected cluster.
        """
        if not cluster_id:
            return
        old, self.id = self.id, cluster_id
        if old not in (0, cluster_id):
            for listener in list(self.listeners):
                listener(cluster_change_failure(old=old, new=cluster_id, endpoint=endpoint))
        if expected not in (0, cluster_id):
            raise to_error(cluster_change_failure(old=expected, new=cluster_id, endpoint=endpoint))


class ClientContext:
    """The settings of a client, and the endpoint that answered last."""

    def __init__(self, endpoints: str | Iterable[str], *, timeout_s: float) -> None:
        self.endpoints = parse_endpoints(endpoints)
        self.timeout_s = validate_timeout(timeout_s)
        self.channel_options = channel_options(self.endpoints, timeout_s=timeout_s)
        self.preferred = 0
        self.cluster = ClusterIdentity()
        single_endpoint = len(self.endpoints) == 1
        share_s = timeout_s / (len(self.endpoints) + 1)
        self.stall_timeout_s = (
            STALL_TIMEOUT_SINGLE_S if single_endpoint else min(STALL_TIMEOUT_MAX_S, max(STALL_TIMEOUT_MIN_S, share_s))
        )
        self.rng = random.Random()  # noqa: S311  # spreads pauses, guards no secret

    def timeout(self, timeout_s: float | None) -> float:
        """A call's own timeout, or else the client's."""
        return self.timeout_s if timeout_s is None else validate_timeout(timeout_s)

    def new_lease_id(self) -> int:
        """One that nobody has, not even a copy of this process. With its own id a lease may be asked for twice."""
        return secrets.randbits(62) + 1

    def new_retry_state(self, call: Call[T], *, timeout_s: float | None) -> RetryState[T]:
        """A call about to begin."""
        return RetryState(
            call,
            endpoints=self.endpoints,
            first=self.preferred,
            timeout_s=self.timeout(timeout_s),
            now=time.monotonic(),
            rng=self.rng,
        )


def remaining_s(deadline: float, now: float) -> float:
    """What is left of a call's time; never nothing, so that the call ends where calls end."""
    return max(0.001, deadline - now)


def answer_of(payload: bytes | None, *, endpoint: str) -> bytes | Failure:
    """What a call returned. grpc's is None, against its types, where the status was OK and no whole message came."""
    if payload is None:
        return Failure(Code.INTERNAL, "the status is OK, and there is no answer", endpoint)
    return payload


def to_failure(error: grpc.RpcError, *, endpoint: str) -> Failure:
    """grpc's exception in our words. Both of its kinds carry a status, though only the class ``Call`` is typed so."""
    status = cast("grpc.Call", error)
    return Failure(Code[status.code().name], " ".join((status.details() or "").split()), endpoint)


def closed_failure(endpoint: str) -> Failure:
    """The call was under way when the client was closed."""
    return Failure(Code.CANCELLED, CLOSED_DURING_CALL, endpoint)


_Call: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes]"

_NEEDS_LEADER: Final = (("hasleader", "true"), ("kvstore-fail-fast", "true"))


class ResponseStream:
    """Used as a context manager: it ends with the block, however that ends.

    ``keeps_asking``: our side stays open after the request, for a server that takes its end for the end of everything.
    """

    def __init__(
        self, channel: "grpc.aio.Channel", endpoint: str, method: str, request: bytes, *, keep_open: bool
    ) -> None:
        self._endpoint = endpoint
        self._request: bytes | None = request
        self._keep_open = keep_open
        self._call: _Call = channel.stream_stream(method, None, None)(
            None, metadata=_NEEDS_LEADER, wait_for_ready=False
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._call.cancel()

    async def read(self) -> bytes | Failure | None:
        """The next message; None at the good end; else how it ended."""
        try:
            request, self._request = self._request, None
            if request is not None:
                await self._send_request(request)
            payload = await self._call.read()
            return payload if isinstance(payload, bytes) else await self._final_status()
        except grpc.RpcError as error:
            return to_failure(error, endpoint=self._endpoint)
        except KeyError as status:  # how grpc.aio takes a status that it has no name for
            return Failure(Code.UNKNOWN, f"status {status}", self._endpoint)
        except (grpc.aio.BaseError, asyncio.InvalidStateError):  # the call or its channel was closed meanwhile
            return Failure(Code.UNAVAILABLE, "the connection was closed", self._endpoint)

    async def _send_request(self, request: bytes) -> None:
        try:
            await self._call.write(request)
            if not self._keep_open:
                await self._call.done_writing()
        except asyncio.InvalidStateError:
            pass  # the server has ended it already; reading says how

    async def _final_status(self) -> Failure | None:
        """``read`` of grpc.aio says that there is no more, not whether all is well."""
        status = await self._call.code()
        if status is grpc.StatusCode.OK:
            return None
        return Failure(Code[status.name], " ".join((await self._call.details() or "").split()), self._endpoint)
