"""Client settings, and the parsing and selection of endpoints."""

import ipaddress
import random
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvclient._credentials import Credentials
from kvclient._retry import Failure, RetryState, backoff_delay_s, cluster_change_failure, to_error, validate_timeout
from kvclient.results import Member

DEFAULT_ENDPOINT = "127.0.0.1:2379"
DEFAULT_PORT = 2379
DEFAULT_TIMEOUT_S = 5.0

# How long a call waits for a connection before it tries the next endpoint.
CONNECT_TIMEOUT_MAX_S = 0.5
CONNECT_TIMEOUT_MIN_S = 0.05

# Fail over when a server with requests in flight sends nothing for this long. With a single endpoint, wait until the
# connection is certainly dead.
STALL_TIMEOUT_MIN_S = 0.25
STALL_TIMEOUT_MAX_S = 2.0
STALL_TIMEOUT_SINGLE_S = 10.0

BAD_HINT_TTL_S: Final = 30.0  # how long to ignore an advertised leader address that did not work
BAD_HINT_ENDPOINT_TTL_S: Final = 2.0  # shorter for a configured endpoint, which may just be restarting
BAD_HINTS_MAX: Final = 64


def parse_endpoints(endpoints: str | Iterable[str]) -> tuple[str, ...]:
    """Normalize comma-separated endpoints to unique `host:port` strings, raising ValueError if one is invalid."""
    parsed = tuple(map(_parse_endpoint, _split(endpoints)))
    if not parsed:
        raise ValueError(f"no endpoint in {endpoints!r}; expected host:port, such as {DEFAULT_ENDPOINT}")
    return tuple(dict.fromkeys(parsed))


def is_host_name(endpoint: str) -> bool:
    """Return whether the host in `host:port` needs resolving, so that it may stand for several servers."""
    try:
        ipaddress.ip_address(endpoint.rpartition(":")[0].strip("[]"))
    except ValueError:
        return True
    return "%" in endpoint  # the interface of a link-local IPv6 address


def _split(endpoints: str | Iterable[str]) -> list[str]:
    text = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
    return [part.strip() for part in text.split(",") if part.strip()]


def _scheme(url: str) -> str:
    return url.rpartition("://")[0].lower()


def _parse_endpoint(endpoint: str) -> str:
    scheme, separator, rest = endpoint.partition("://")
    if separator:
        if scheme.lower() not in ("http", "https"):
            raise ValueError(f"endpoint {endpoint!r}: only http:// and https:// are supported, not {scheme}://")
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
        """  # noqa: DOC501 - ruff takes the factory function for an exception class
        if not cluster_id:
            return
        old, self.id = self.id, cluster_id
        if old not in (0, cluster_id):
            for listener in list(self.listeners):
                listener(cluster_change_failure(old=old, new=cluster_id, endpoint=endpoint))
        if expected not in (0, cluster_id):
            raise to_error(cluster_change_failure(old=expected, new=cluster_id, endpoint=endpoint))


class ClientContext:
    """A client's settings and the state shared by its calls.

    Attributes:
        endpoints: Never empty. The list is updated in place, so that running calls and watches see the change.
        refresh_interval_s: Time between fetches of the member list, or None if the endpoints are fixed.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout_s: float,
        refresh_interval_s: float | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        self.credentials = credentials or Credentials()
        if refresh_interval_s is not None and not refresh_interval_s > 0:
            raise ValueError(f"refresh_members must be a positive number of seconds, got {refresh_interval_s!r}")
        self.refresh_interval_s = refresh_interval_s
        urls = _split(endpoints)
        self.endpoints = list(parse_endpoints(urls or endpoints))
        self.uses_tls = bool(self.credentials.ca_cert or self.credentials.cert) or "https" in map(_scheme, urls)
        if self.uses_tls and "http" in map(_scheme, urls):
            raise ValueError(f"http:// endpoints cannot be combined with https:// or certificates: {','.join(urls)}")
        if refresh_interval_s and self.credentials.user and not self.uses_tls:
            raise ValueError("refresh_members with a password needs TLS, to verify the servers that it discovers")
        self._advertised: set[str] = set()
        self.timeout_s = validate_timeout(timeout_s)
        self.preferred = 0  # index of the endpoint to try first
        self.cluster = ClusterIdentity()
        self.single_endpoint = len(self.endpoints) == 1 and refresh_interval_s is None
        share_s = timeout_s / (len(self.endpoints) + 1)  # leaves time to try every endpoint, and one of them again
        self.connect_timeout_s = min(CONNECT_TIMEOUT_MAX_S, max(CONNECT_TIMEOUT_MIN_S, share_s))
        self.stall_timeout_s = (
            STALL_TIMEOUT_SINGLE_S
            if self.single_endpoint
            else min(STALL_TIMEOUT_MAX_S, max(STALL_TIMEOUT_MIN_S, share_s))
        )
        self.rng = random.Random()  # noqa: S311  # only for backoff jitter

    def update_endpoints(self, members: Iterable[Member]) -> None:
        """Add the voters' advertised addresses to the endpoints, and drop those that are no longer advertised.

        A configured endpoint that was never advertised stays: it may be a proxy, and the only route to the cluster.
        """
        urls = [url for member in members if not member.is_learner for url in member.client_urls]
        advertised = self.trusted_addresses(urls)
        if not advertised:
            return
        preferred = self.endpoints[self.preferred % len(self.endpoints)]
        departed, self._advertised = self._advertised.difference(advertised), set(advertised)
        self.endpoints[:] = dict.fromkeys(e for e in self.endpoints + advertised if e not in departed)
        self.preferred = self.endpoints.index(preferred) if preferred in self.endpoints else 0

    def trusted_addresses(self, urls: Iterable[str]) -> list[str]:
        """Return as `host:port` those of the URLs, which a server has advertised, that the client may connect to.

        With TLS, each server proves its name in the handshake. Without it, only configured endpoints get credentials.
        """
        scheme = "https" if self.uses_tls else "http"
        addresses = [address for url in urls if _scheme(url) in (scheme, "") and (address := _parse_address(url))]
        if self.credentials.user and not self.uses_tls:
            return [address for address in addresses if address in self.endpoints]
        return addresses

    def timeout(self, timeout_s: float | None) -> float:
        """Return the validated per-call timeout, or the client's default for None."""
        return self.timeout_s if timeout_s is None else validate_timeout(timeout_s)

    def new_lease_id(self) -> int:
        """Return a random lease id. Choosing the id on the client makes LeaseGrant safe to retry."""
        return secrets.randbits(62) + 1

    def new_retry_state(self, *, is_read: bool, is_idempotent: bool, timeout_s: float | None) -> RetryState:
        """Create the retry state for a call that starts now."""
        return RetryState(
            is_read=is_read,
            is_idempotent=is_idempotent,
            endpoints=self.endpoints,
            first=self.preferred,
            timeout_s=self.timeout(timeout_s),
            now=time.monotonic(),
            rng=self.rng,
        )


class EndpointSelector:
    """Chooses the endpoint for the next stream, starting at index `first`.

    Endpoints are tried round-robin, with exponential backoff once all have failed. Servers also send the leader's
    advertised address as a hint, because connecting there saves a hop. That address may be unreachable from the
    client's network or belong to another node, so a hint that did not work is ignored for a while.
    """

    def __init__(self, endpoints: Sequence[str], *, first: int, rng: random.Random) -> None:
        self._endpoints = endpoints
        self.index = first % len(endpoints)
        self._rng = rng
        self._failures = 0
        self._bad_hints: dict[str, float] = {}

    @property
    def endpoint(self) -> str:
        """The endpoint to connect to next."""
        return self._endpoints[self.index % len(self._endpoints)]  # the list can shrink

    def on_connected(self, endpoint: str) -> None:
        """Prefer `endpoint` and reset the backoff."""
        self._failures = 0
        if endpoint in self._endpoints:
            self.index = self._endpoints.index(endpoint)

    def on_failure(self, endpoint: str) -> float:
        """Advance past a failed endpoint and return the seconds to wait before reconnecting."""
        self._failures += 1
        if endpoint == self.endpoint:
            self.index = (self.index + 1) % len(self._endpoints)
        rounds = self._failures // len(self._endpoints)
        return backoff_delay_s(self._rng, rounds - 1) if rounds else 0.0

    def leader_address(self, addresses: Sequence[str], *, connected: str, now: float) -> str | None:
        """Return a usable one of the leader's `addresses`, preferring configured endpoints, or None."""
        known = [address for address in addresses if address in self._endpoints]
        for address in known or addresses:
            if address != connected and now >= self._bad_hints.get(address, now):
                return address
        return None

    def mark_bad_hint(self, endpoint: str, now: float) -> None:
        """Temporarily ignore a leader address that was unreachable or belonged to another node."""
        if len(self._bad_hints) >= BAD_HINTS_MAX:
            self._bad_hints.clear()
        self._bad_hints[endpoint] = now + (BAD_HINT_ENDPOINT_TTL_S if endpoint in self._endpoints else BAD_HINT_TTL_S)


def _parse_address(url: str) -> str | None:
    try:
        return parse_endpoints(url)[0]
    except ValueError:
        return None


def remaining_s(deadline: float, now: float) -> float:
    """Return the time until `deadline`, but at least 1 ms so that it is a valid timeout."""
    return max(0.001, deadline - now)
