"""Parses and resolves the addresses in a node's settings, and chooses the URLs that the node advertises.

A *wildcard* host, such as 0.0.0.0, listens on all of a machine's addresses. Functions that resolve host names block, so
code on the event loop must call them in a thread.
"""

import ipaddress
import re
import socket
from collections.abc import Collection, Iterable
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Final

from kvstore.net import is_wildcard, unix
from kvstore.net.listener import bind_socket
from kvstore.net.resolver import look_up
from kvstore.net.tls import TlsConfig
from kvstore.server.config.settings import ConfigError
from kvstore.system.threads import start_in_own_thread

_LOOKUP_TIMEOUT_S: Final = 2.0
_HOST_AND_PORT: Final = re.compile(r"(?P<host>\[[0-9a-fA-F:.]+\]|[^:\s\[\],;=@/]+):(?P<port>\d{1,5})")
_BARE_IPV6: Final = re.compile(r"[0-9a-fA-F]*(:[0-9a-fA-F.]*){3,}")  # an IPv6 address that lacks its brackets


@dataclass(frozen=True, slots=True)
class Address:
    """A TCP address or a Unix socket.

    An IPv6 host keeps its brackets, as in `Address("[::1]", 2380)`. A Unix socket has the host `unix://PATH` and port
    0.
    """

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, *, flag: str) -> "Address":
        """Parse `HOST:PORT` or `[IPV6]:PORT`, or raise a `ConfigError` whose message includes `flag`."""
        match = _HOST_AND_PORT.fullmatch(text.strip())
        if match and 0 < int(match["port"]) < 65536:
            return cls(match["host"], int(match["port"]))

        problem = f"{flag}: {text!r} is not HOST:PORT with a port from 1 to 65535"
        if _BARE_IPV6.fullmatch(text.strip()):
            problem += "; an IPv6 address needs brackets, as in [::1]:2380"
        raise ConfigError(problem)

    @classmethod
    def parse_listener(cls, text: str, *, flag: str) -> "Address":
        """Like `parse`, but also accept `unix://PATH`."""
        text = text.strip()
        if not text.startswith(unix.SCHEME):
            return cls.parse(text, flag=flag)
        if text == unix.SCHEME:
            raise ConfigError(f"{flag}: {text!r} has no path; expected a value such as unix:///run/kv.sock")
        return cls(text, 0)

    @property
    def is_unix(self) -> bool:
        """Whether this is a Unix socket. It needs no TLS, because its file mode admits only the node's user."""
        return self.port == 0

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. This resolves a host name."""
        return self.is_unix or are_loopback(_resolve(self.host))

    def shares_host_with(self, other: "Address") -> bool:
        """Return whether this address and `other` have a host name or IP address in common. This resolves names."""
        return bool(pairs_on_one_host([(self, other)]))

    def __str__(self) -> str:
        return self.host if self.is_unix else f"{self.host}:{self.port}"


DEFAULT_PEER = Address("127.0.0.1", 2380)


def pairs_on_one_host(pairs: Iterable[tuple[Address, Address]]) -> list[tuple[Address, Address]]:
    """Return the pairs whose two hosts are equal, or resolve to a common IP address. This resolves host names."""
    pairs = list(pairs)
    differently_named = [(one, other) for one, other in pairs if one.host != other.host]
    ips_by_host = resolve_promptly(chain.from_iterable(differently_named))

    def share_host(one: Address, other: Address) -> bool:
        return one.host == other.host or not ips_by_host[one.host].isdisjoint(ips_by_host[other.host])

    return [(one, other) for one, other in pairs if share_host(one, other)]


def resolve_promptly(addresses: Iterable[Address], timeout_s: float = _LOOKUP_TIMEOUT_S) -> dict[str, set[str]]:
    """Return the IP addresses of each host, waiting at most `timeout_s`.

    If a lookup fails or hangs, as it may for a peer that no longer exists, that host gets an empty set.
    """
    hosts = {address.host for address in addresses}
    lookups = {host: start_in_own_thread(_resolve, host) for host in hosts}
    done, _ = futures.wait(lookups.values(), timeout=timeout_s)
    return {host: lookup.result() if lookup in done else set() for host, lookup in lookups.items()}


def find_shared_addresses(
    name: Address, listeners: Collection[Address] = (), timeout_s: float = _LOOKUP_TIMEOUT_S
) -> list[Address]:
    """Return the sorted addresses of `name` if it is a *shared name*, and otherwise an empty list.

    A shared name is a host name that may stand for several nodes. It resolves to several IP addresses of one family
    (IPv4 or IPv6), and this node's `listeners` do not cover all of those addresses.

    IPv4 is checked first, because nodes bind and dial IPv4 first. If `name` has IPv4 addresses and `listeners` cover
    all of them, its IPv6 addresses are ignored. This function resolves host names.
    """
    if name.host == "localhost":
        return []
    ips_by_host = resolve_promptly([name, *listeners], timeout_s)

    bound_ips: set[str] = set()
    for listener in listeners:
        for ips in _by_family(ips_by_host[listener.host]):
            if len(ips) == 1:
                bound_ips.update(ips)
    has_wildcard = any(is_wildcard(listener.host) for listener in listeners)

    def is_listened_on(ip: str) -> bool:
        return ip in bound_ips or (has_wildcard and is_on_this_machine(ip))

    for ips in _by_family(ips_by_host[name.host]):
        if all(map(is_listened_on, ips)):
            break
        if len(ips) > 1:
            return [Address(ip, name.port) for ip in ips]
    return []


def _by_family(ip_addresses: set[str]) -> list[list[str]]:
    """Split IP addresses into a sorted IPv4 list and a sorted, bracketed IPv6 list. Omit a list that is empty."""
    ips = sorted(map(ipaddress.ip_address, ip_addresses), key=int)
    ipv4 = [str(ip) for ip in ips if ip.version == 4]
    ipv6 = [f"[{ip}]" for ip in ips if ip.version == 6]
    return [family for family in (ipv4, ipv6) if family]


def is_on_this_machine(ip_address: str) -> bool:
    """Return whether this machine has the address. An IPv6 address may have brackets."""
    with suppress(OSError), bind_socket(f"{ip_address}:0"):
        return True
    return False


def are_loopback(ip_addresses: set[str]) -> bool:
    """Return whether only this machine can reach a host with these addresses. False if there are none."""
    return bool(ip_addresses) and all(ipaddress.ip_address(address).is_loopback for address in ip_addresses)


def _resolve(host: str) -> set[str]:
    """Return the IP addresses of `host`, or an empty set if the lookup fails."""
    try:
        return set(look_up(host))
    except (OSError, ValueError):
        return set()


def parse_client_urls(text: str, *, flag: str, tls: TlsConfig | None) -> dict[Address, bool]:
    """Parse comma-separated addresses or URLs, and map each address to whether it was given with `https://`.

    Args:
        flag: The flag's name, for error messages.
        tls: The client port's TLS settings, or None for plaintext.

    Raises:
        ConfigError: If an address is malformed, if it has `https://` although `tls` is None, or if a `--listen-*` flag
            lists the same address with both schemes.
    """
    if not text:
        return {}
    is_listener = flag.startswith("--listen")
    parse = Address.parse_listener if is_listener else Address.parse
    addresses = {}
    is_https_by_socket: dict[tuple[str, int], bool] = {}
    for url in map(str.strip, text.split(",")):
        is_https = url.startswith("https://")
        if is_https and tls is None:
            raise ConfigError(f"{flag}: {url} needs TLS certificates for this node; see --cert-file in --help")
        without_scheme = re.sub("^https?://", "", url).rstrip("/")
        address = parse(without_scheme, flag=flag)

        bound_host = "" if is_wildcard(address.host) else address.host
        was_https = is_https_by_socket.setdefault((bound_host, address.port), is_https)
        if is_listener and was_https != is_https:
            raise ConfigError(f"{flag} lists {address} as both https:// and http://; give each scheme its own port")
        addresses[address] = is_https
    return addresses


def advertised_urls(urls: str, *, peer_host: str) -> str:
    """Replace the wildcard hosts in comma-separated URLs, because a remote client cannot connect to a wildcard.

    The replacement is `peer_host`, by which peers reach this node. If `peer_host` is itself a loopback or wildcard
    address, the replacement is `default_host()`.
    """
    is_local = is_wildcard(peer_host) or peer_host in ("localhost", "[::1]") or peer_host.startswith("127.")
    advertised = []
    for url in map(str.strip, urls.split(",")):
        if not url:
            continue
        scheme, host, rest = re.findall(r"(\w+://)?(\[.*?\]|[^:]*)(.*)", url)[0]
        if scheme != unix.SCHEME and is_wildcard(host):
            host = default_host() if is_local else peer_host
        advertised.append(scheme + host + rest)
    return ",".join(dict.fromkeys(advertised))


def default_host() -> str:
    """Return this machine's address on the default route, as etcd does, or the loopback address if there is none."""
    for family, remote in ((socket.AF_INET, "203.0.113.1"), (socket.AF_INET6, "2001:db8::1")):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((remote, 9))  # selects a route and sends nothing, so any remote address and port will do
            host: str = probe.getsockname()[0]
            return host if family == socket.AF_INET else f"[{host}]"
    return "127.0.0.1"
