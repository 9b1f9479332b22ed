"""The URL of a broker or a result backend, and the client that a process shares for it."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Self
from urllib.parse import parse_qs, quote, unquote

from kvclient import Client, errors

OUTAGE_ERRORS: Final = (errors.Unavailable, errors.DeadlineExceeded, errors.UnknownOutcome, errors.ClusterChanged)
RETRY_INTERVAL_S: Final = 0.5

_DEFAULT_PREFIX: Final = "celery"
# A lease is shared within the same bounds as in Kubernetes' API server.
_LEASE_REUSE_MAX_S: Final = 60
_LEASE_REUSE_FRACTION: Final = 0.05
_LEASE_KEYS_MAX: Final = 1000

OpenDirectory = Callable[..., Client[bytes]]
"""`kvstore.open`, which the client may not import."""


def is_store_full(error: errors.ResourceExhausted) -> bool:
    """Tell the storage quota from the other limits, which have the same code."""
    return "database space exceeded" in str(error)


def key_part(name: str) -> str:
    """Escape a name, so that its keys do not lie under those of another."""
    return quote(name, safe="@")


@dataclass(frozen=True, slots=True)
class Url:
    """`kvstore[s]://[user:password@]host[:port][,...][/prefix][?options]`, or without hosts a directory."""

    scheme: str
    location: str  # everything after the login
    user: str | None = None
    password: str | None = field(default=None, repr=False)

    @classmethod
    def parse(cls, url: str) -> Self:
        """Split off the login. `urlsplit` would reject a list of hosts."""
        scheme, _, rest = url.partition("://")
        login, _, location = ("", "", rest) if rest.startswith("/") else rest.rpartition("@")
        user, _, password = login.partition(":")
        return cls(scheme.lower(), location, unquote(user) or None, unquote(password) or None)

    def to_text(self, *, mask: str | None) -> str:
        """Return the URL, with `mask` in place of the password unless it is None."""
        login = quote(self.user or "", safe="")
        if self.password:
            login += ":" + (quote(self.password, safe="") if mask is None else mask)
        return f"{self.scheme}://{login}{'@' if login else ''}{self.location}"

    def connect(self, open_directory: OpenDirectory | None) -> Client[bytes]:
        """Return a new client that is confined to the URL's prefix, or raise ValueError."""
        address, _, query = self.location.partition("?")
        hosts, _, path = address.partition("/")
        path = unquote(path).strip("/")
        if hosts:
            has_certificate = not {"ca_cert", "cert"}.isdisjoint(parse_qs(query))
            scheme = "https" if self.scheme == "kvstores" or has_certificate else "http"
            url = Url(scheme, f"{hosts}?{query}", self.user, self.password)
            return Client.from_url(url.to_text(mask=None)).namespace(f"{path or _DEFAULT_PREFIX}/")
        shown = self.to_text(mask="**")
        if not path:
            raise ValueError(f"{shown} has neither hosts nor a directory; write kvstore://db1,db2 or kvstore:///path")
        if query or self.scheme == "kvstores":
            raise ValueError(f"{shown}: an embedded store takes neither TLS nor options; write kvstore:///{path}")
        if open_directory is None:
            raise ValueError(f"{shown} is an embedded store; import kvstore.celery instead of kvclient.celery")
        return open_directory(f"/{path}", user=self.user, password=self.password).namespace(f"{_DEFAULT_PREFIX}/")


@dataclass(slots=True)
class _SharedLease:
    lease_id: int
    reuse_until: float
    key_count: int = 0


class Store:
    """A client that lasts as long as the process. Celery opens and closes connections too often for one each."""

    def __init__(self, client: Client[bytes]) -> None:
        self.client = client
        self._leases: dict[float, _SharedLease] = {}  # by TTL; a race between threads only costs another lease

    def put_expiring(self, key: bytes, value: bytes, *, ttl_s: float, timeout_s: float) -> None:
        """Write a key that lasts for `ttl_s` and up to 5% longer. A lease for each would fill the nodes' memory."""
        lease = self._leases.get(ttl_s)
        if lease is not None and time.monotonic() < lease.reuse_until and lease.key_count < _LEASE_KEYS_MAX:
            lease.key_count += 1
            try:
                self.client.put(key, value, lease=lease.lease_id, timeout=timeout_s)
                return
            except errors.NotFound:
                pass  # the lease was revoked, or the cluster was restored
        reuse_s = int(min(ttl_s * _LEASE_REUSE_FRACTION, _LEASE_REUSE_MAX_S))
        reuse_until = time.monotonic() + reuse_s
        lease_id = self.client.grant_lease(ttl_s + reuse_s, timeout=timeout_s).lease_id
        self._leases[ttl_s] = _SharedLease(lease_id, reuse_until, key_count=1)
        self.client.put(key, value, lease=lease_id, timeout=timeout_s)


_stores: Final[dict[Url, Store]] = {}


def shared_store(url: Url, open_directory: OpenDirectory | None) -> Store:
    """Return this process's store for a URL. A lock could be inherited by a fork, so a race opens a spare client."""
    return _stores.get(url) or _stores.setdefault(url, Store(url.connect(open_directory)))
