"""A client's settings, and the state that its calls share: the endpoints and the cluster id.

Each client has one `ClientContext`, which also derives the timeouts for connecting and failing over from the timeout
that the user chose. A *stall* is a period in which a server has requests in flight but sends nothing.
"""

import math
import random
import socket
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeVar

from kvclient._connection.failover import Failover
from kvclient._connection.identity import ClusterIdentity
from kvclient.model.arguments import DEFAULT_TIMEOUT_S, Duration, to_seconds, validate_timeout
from kvclient.model.results import Member
from kvclient.shared import isolation
from kvclient.shared.credentials import Credentials
from kvclient.shared.endpoints import (
    DEFAULT_ENDPOINTS,
    UNIX_SCHEME,
    EnvironmentEndpoints,
    is_local,
    parse_endpoints,
    split_urls,
    try_parse_endpoint,
    url_scheme,
)

T = TypeVar("T")


# How long a call waits for a connection before it tries the next endpoint.
CONNECT_TIMEOUT_MAX_S = 0.5
CONNECT_TIMEOUT_MIN_S = 0.05

# The client fails over when a server with requests in flight sends nothing for the *stall timeout*. The stall timeout
# is derived from the client's timeout, within the minimum and the maximum below, and grows if the servers keep
# stalling. A client with a single endpoint has no other server to try, so it waits for `STALL_TIMEOUT_SINGLE_S` before
# it reconnects.
STALL_TIMEOUT_MIN_S = 0.25
STALL_TIMEOUT_MAX_S = 2.0
STALL_TIMEOUT_SINGLE_S = 10.0


class RevisionRead(NamedTuple):
    """The store's revision according to a linearizable read, and the time at which that read was requested.

    The revision includes every write that completed before `requested_at`.
    """

    revision: int
    requested_at: float


class ClientContext:
    """A client's settings and the state shared by its calls.

    Attributes:
        endpoints: The servers' addresses, in the user's order. The list is never empty, and is updated in place.
        shuffles_endpoints: Whether requests try the endpoints in a random order. The same applies to the IP addresses
            of a host name.
        preferred_endpoint: The endpoint that the next request tries first. If empty, the request starts at the
            beginning of the failover order.
        refresh_interval_s: Time between fetches of the member list, or None if the endpoints are fixed. Users set it
            with the client option `refresh_members`.
        latest_key_check: The store's revision when the client last checked that one of its own keys, such as the key of
            a held lock, still exists. A `Mirror` uses this revision to confirm that it is current without sending a
            read.
        slash_hints: The mirrors and groups, as (kind, prefix), for which the client has already logged a hint about a
            missing or extra slash. Each hint is logged only once; see `recipes._slash`.
        check_connection: A hook that receives each new socket before anything is sent. It may raise `OSError` to refuse
            the connection.
        check_process: A hook that is called before the client starts to work in a process or on an event loop. If the
            hook raises an exception, the call fails at once with that exception.
        on_lock_wait: A hook that is called once while a caller waits for a lock. It receives a line of text that says
            who holds the lock.
        lock_wait_quiet_s: How long a caller must have waited for a lock before `on_lock_wait` is called.
        first_contact_s: If the client has not reached the cluster yet, acquiring a lock allows this long for connecting
            and logging in, even if the lock's own timeout is shorter.
        is_transient: Whether the client exists only for one shell command. Such a client opens a session only when it
            writes, does not move its connection to the leader, and releases the session when it closes.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout_s: Duration | None,
        refresh_interval_s: Duration | None = None,
        credentials: Credentials | None = None,
        shuffles_endpoints: bool = False,
    ) -> None:
        self.credentials = credentials or Credentials()
        refresh_interval_s = to_seconds(refresh_interval_s)
        if refresh_interval_s is not None and not refresh_interval_s > 0:
            raise ValueError(f"refresh_members must be a positive number of seconds, got {refresh_interval_s!r}")
        self.refresh_interval_s = refresh_interval_s

        self.has_default_endpoints = endpoints is DEFAULT_ENDPOINTS
        urls = split_urls(endpoints)
        self.endpoints = list(parse_endpoints(urls or endpoints))
        schemes = {url_scheme(url) for url in urls}
        has_certificates = bool(self.credentials.ca_cert or self.credentials.cert)
        self.uses_tls = has_certificates or "https" in schemes
        if self.uses_tls and "http" in schemes:
            raise ValueError(f"http:// endpoints cannot be combined with https:// or certificates: {','.join(urls)}")
        self._refuse_blank_certificates(schemes)
        if refresh_interval_s and self.credentials.user and not self.uses_tls:
            raise ValueError("refresh_members with a password needs TLS, to verify the servers that it discovers")

        is_from_environment = self.has_default_endpoints or isinstance(endpoints, EnvironmentEndpoints)
        self._read_environment_during = tuple(isolation.active) if is_from_environment else None
        self._configured = frozenset(self.endpoints)
        self._advertised: set[str] = set()  # the voters' addresses in the latest member list
        self.shuffles_endpoints = shuffles_endpoints
        self.preferred_endpoint = ""
        self._failover_order: list[str] = []  # updated in place, so that running calls and watches see the change
        self.cluster = ClusterIdentity()
        self.latest_key_check = RevisionRead(0, -math.inf)
        self.slash_hints: set[tuple[str, bytes]] = set()
        self.check_connection: Callable[[socket.socket], None] | None = None
        self.check_process: Callable[[], None] = lambda: None
        self.on_lock_wait: Callable[[str], None] | None = None
        self.lock_wait_quiet_s = 0.0
        self.first_contact_s = DEFAULT_TIMEOUT_S
        self.is_transient = False

        self.has_default_timeout = timeout_s is None
        self.timeout_s = validate_timeout(DEFAULT_TIMEOUT_S if timeout_s is None else timeout_s)
        # Divide the timeout so that a call can try every endpoint once, and still has time for one more attempt.
        per_attempt_s = self.timeout_s / (len(self.endpoints) + 1)
        self.connect_timeout_s = min(CONNECT_TIMEOUT_MAX_S, max(CONNECT_TIMEOUT_MIN_S, per_attempt_s))
        # How long a call waits for a login before it tries the next endpoint. The wait is long because failing over
        # gains little. All calls share one login, so at the next endpoint the call would still be waiting for the same
        # login. Also, the next endpoint may not know the new token yet.
        self.login_wait_s = max(self.connect_timeout_s, self.timeout_s / 2)
        self._failover_timeout_s = min(STALL_TIMEOUT_MAX_S, max(STALL_TIMEOUT_MIN_S, per_attempt_s))
        # The time that a call needs to give up on one unresponsive server and to succeed on another server, even if the
        # unresponsive server was the leader.
        self.one_failover_s = max(STALL_TIMEOUT_MAX_S, self._failover_timeout_s + self.connect_timeout_s)
        is_single = len(self.endpoints) == 1 and refresh_interval_s is None
        self.stall_timeout_s = STALL_TIMEOUT_SINGLE_S if is_single else self._failover_timeout_s
        self.rng = random.Random()  # noqa: S311  # only for spreading load

    def _refuse_blank_certificates(self, schemes: set[str]) -> None:
        """Raise ValueError if a certificate's path is empty, and the connection would be less secure as a result.

        An empty path usually comes from a shell variable that is not set. Where it changes nothing, it is accepted.
        """
        credentials = self.credentials
        if self.uses_tls and credentials.has_blank_ca_cert:
            raise ValueError(
                "KV_CACERT or ca_cert is empty, so every CA of this machine would be trusted; give it the path of the "
                "cluster's CA certificate, or leave it out"
            )
        is_blank = credentials.has_blank_ca_cert or credentials.has_blank_cert
        may_expose = not self.uses_tls and "" in schemes and not all(map(is_local, self.endpoints))
        if is_blank and may_expose and credentials.user:
            name = "KV_CACERT or ca_cert" if credentials.has_blank_ca_cert else "KV_CERT or cert"
            raise ValueError(
                f"{name} is empty, so the password would be sent without TLS; give it a path, or begin the endpoints "
                "with http:// if the cluster has no TLS"
            )

    def reseed(self) -> None:
        """Redo the random choices after a fork. Otherwise all children would use one node and retry simultaneously."""
        self.rng.seed()
        if self.shuffles_endpoints:
            self._failover_order = []
            self.preferred_endpoint = ""

    def set_endpoints(self, endpoints: Iterable[str]) -> None:
        """Replace the list of endpoints. Requests that are already running use the new list too.

        Endpoints that were not in the list before go to the end of the failover order.
        """
        self.endpoints[:] = dict.fromkeys(endpoints)
        remaining = [endpoint for endpoint in self._failover_order if endpoint in self.endpoints]
        added = [endpoint for endpoint in self.endpoints if endpoint not in remaining]
        self._failover_order[:] = remaining + self.shuffled(added)

    def shuffled(self, choices: list[T]) -> list[T]:
        """Return `choices` in a random order, or unchanged if `shuffles_endpoints` is False."""
        return self.rng.sample(choices, len(choices)) if self.shuffles_endpoints else choices

    def update_endpoints(self, members: Iterable[Member]) -> None:
        """Add the voters' advertised addresses to the endpoints, and drop the addresses that are no longer advertised.

        If the user has configured an endpoint that no member has ever advertised, that endpoint is kept. It may be a
        proxy, and the only route to the cluster.
        """
        urls: list[str] = []
        for member in members:
            if not member.is_learner:
                urls += member.client_urls
        advertised = self.allowed_addresses(urls)
        if not advertised:
            return

        departed = self._advertised.difference(advertised)
        self._advertised = set(advertised)
        self.set_endpoints(endpoint for endpoint in self.endpoints + advertised if endpoint not in departed)

    def allowed_addresses(self, urls: Iterable[str]) -> list[str]:
        """Return the `host:port` of each advertised URL that the client may connect to.

        With TLS, each server proves its name in the handshake. Without TLS, an advertised server could be an impostor,
        so a client that sends a password uses only its configured endpoints. A client whose endpoints are all Unix
        sockets never uses an advertised address.
        """
        if all(endpoint.startswith(UNIX_SCHEME) for endpoint in self.endpoints):
            return []
        scheme = "https" if self.uses_tls else "http"
        parsed = [try_parse_endpoint(url) for url in urls if url_scheme(url) in (scheme, "")]
        addresses = [address for address in parsed if address is not None]
        if self.credentials.user and not self.uses_tls:
            return [address for address in addresses if address in self.endpoints]
        return addresses

    def may_be_unrelated(self, endpoint: str) -> bool:
        """Return whether `endpoint` is a loopback address that the client knows only because a member advertises it.

        If the client reaches its cluster through a tunnel, such an address can belong to a cluster on its own machine.
        """
        has_configured_endpoint = not self._configured.isdisjoint(self.endpoints)
        return has_configured_endpoint and endpoint not in self._configured and is_local(endpoint)

    def require_test_cluster(self) -> None:
        """Raise `RequestRejected` if a pytest fixture runs a cluster, and this client would use a real cluster."""
        if isolation.active:
            isolation.require_test_cluster(self.endpoints, read_environment_during=self._read_environment_during)

    def stall_timeout_after(self, stalls: int, endpoint: str) -> float:
        """Return how long `endpoint` may stay silent, given that the last `stalls` attempts timed out in a row.

        The timeout doubles after each full pass through the endpoints, up to `STALL_TIMEOUT_SINGLE_S`. Without the
        doubling, if every server were slower than the timeout, the client would abandon each attempt before its answer
        arrived.

        A client with a single endpoint waits much longer for that endpoint, because it has no other server to try. The
        longer wait does not apply to a leader's advertised address that is not in `endpoints`. If that address is
        silent, the client can fall back to its configured endpoint.
        """
        rounds = min(stalls // len(self.endpoints), 10)
        timeout_s = self.stall_timeout_s if endpoint in self.endpoints else self._failover_timeout_s
        return min(timeout_s * 2.0**rounds, STALL_TIMEOUT_SINGLE_S)

    def timeout_or_default(self, timeout_s: Duration | None) -> float:
        """Return the validated per-call timeout, or the client's default for None."""
        return self.timeout_s if timeout_s is None else validate_timeout(timeout_s)

    def on_moved(self, *, old: str, new: str) -> None:
        """Note that a watch has moved from endpoint `old` to `new`.

        If `old` was the preferred endpoint, new requests now start at `new` too. That way the watch and these requests
        share one new connection.
        """
        if self.preferred_endpoint == old:
            self.preferred_endpoint = new

    def new_failover(self) -> Failover:
        """Return the failover for a new request, which starts at `preferred_endpoint`."""
        if not self._failover_order:
            self.set_endpoints(self.endpoints)
        failover = Failover(self._failover_order, rng=self.rng)
        failover.move_to(self.preferred_endpoint)
        return failover
