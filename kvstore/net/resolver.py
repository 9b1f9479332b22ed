"""Looks up host names on separate threads, so that a slow lookup delays neither the event loop nor other lookups."""

import asyncio
import ipaddress
import socket
from contextlib import suppress
from typing import Final

from kvcommon.addresses import split_address

from kvstore.net import unix
from kvstore.net.listener import is_wildcard
from kvstore.system.threads import run_in_own_thread

# How long to wait for a lookup before falling back on the name's earlier addresses, if there are any.
_PATIENCE_S: Final = 0.25


def look_up(host: str) -> list[str]:
    """Return a host's IP addresses, with the IPv4 addresses first.

    They come first because a node whose name has both IPv4 and IPv6 addresses listens on IPv4. This function blocks for
    as long as the name server takes.

    Raises:
        OSError: If the name does not resolve.
        UnicodeError: If the name has an empty or overlong label.
    """
    records = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)
    ipv4 = [address for family, *_, address in records if family == socket.AF_INET]
    others = [address for family, *_, address in records if family != socket.AF_INET]
    ip_addresses = [str(ip_address) for ip_address, *_ in ipv4 + others]
    return list(dict.fromkeys(ip_addresses))  # without duplicates


def is_ip_address(host: str) -> bool:
    """Return whether `host` needs no lookup. An IPv6 address may have brackets."""
    with suppress(ValueError):
        ipaddress.ip_address(host.strip("[]"))
        return True
    return False


async def resolve_listener(address: str) -> str:
    """If `HOST:PORT` has a host name, replace it with the IP address to bind. Raises the errors of `look_up`."""
    host, port = split_address(address)
    if address.startswith(unix.SCHEME) or is_wildcard(host) or is_ip_address(host):
        return address
    ip_addresses = await run_in_own_thread(look_up, host)
    return f"{ip_addresses[0]}:{port}"


class Resolver:
    """Resolves the names that a node dials. Each name has at most one lookup under way, on a thread of its own.

    While the name server is slow or unreachable, a name keeps its last addresses. If an address has since moved to
    another host, the peer handshake detects that.
    """

    def __init__(self) -> None:
        self._lookups: dict[str, asyncio.Task[Exception | None]] = {}
        self._addresses: dict[str, list[str]] = {}

    async def resolve(self, host: str) -> list[str]:
        """Return a host's IP addresses, like `look_up`.

        If this call is cancelled, the lookup keeps running, so that a later call can use its result.
        """
        if is_ip_address(host):
            return [host]
        if host not in self._lookups:
            self._lookups[host] = asyncio.create_task(self._look_up(host), name=f"lookup of {host}")
        lookup = self._lookups[host]
        await asyncio.wait([lookup], timeout=_PATIENCE_S if host in self._addresses else None)
        error = lookup.result() if lookup.done() else None
        if error is not None:
            raise error
        return self._addresses[host]

    async def _look_up(self, host: str) -> Exception | None:
        """Look up `host` and update its addresses. Return the error for `resolve` to raise, or None.

        A temporary failure of the name server is not an error if earlier addresses are known. They then stay in use.
        """
        try:
            self._addresses[host] = await run_in_own_thread(look_up, host)
        except (OSError, ValueError) as error:
            is_outage = isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN
            if not (is_outage and host in self._addresses):
                self._addresses.pop(host, None)
                return error
        finally:
            del self._lookups[host]
        return None
