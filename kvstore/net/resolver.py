"""Looks up host names without the event loop, and so that no name waits for another."""

import asyncio
import ipaddress
import socket
from contextlib import suppress
from typing import Final

from kvstore.net import unix
from kvstore.net.listener import is_wildcard
from kvstore.system.threads import run_in_own_thread

_PATIENCE_S: Final = 0.25  # how long to wait for a name's new addresses, if earlier ones are known


def look_up(host: str) -> list[str]:
    """Return a host's IP addresses. IPv4 comes first, as that is what a node binds if its name has both kinds.

    This blocks for as long as the name server takes.

    Raises:
        OSError: If the name does not resolve.
        UnicodeError: If it has an empty or overlong label.
    """
    found = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)
    found.sort(key=lambda info: info[0] != socket.AF_INET)
    return list(dict.fromkeys(str(info[4][0]) for info in found))


def is_ip_address(host: str) -> bool:
    """Return whether `host` needs no lookup. An IPv6 address may have brackets."""
    with suppress(ValueError):
        ipaddress.ip_address(host.strip("[]"))
        return True
    return False


async def resolve_listener(address: str) -> str:
    """Replace the name in `HOST:PORT`, if any, by the IP address to bind. Raises the errors of `look_up`."""
    host, _, port = address.rpartition(":")
    if address.startswith(unix.SCHEME) or is_wildcard(host) or is_ip_address(host):
        return address
    return f"{(await run_in_own_thread(look_up, host))[0]}:{port}"


class Resolver:
    """Resolves the names that a node dials. Each name has at most one lookup under way, on a thread of its own.

    While the name server is slow or unreachable, a name keeps its last addresses. They may be another host's by now,
    which the handshake would show.
    """

    def __init__(self) -> None:
        self._lookups: dict[str, asyncio.Task[Exception | None]] = {}
        self._addresses: dict[str, list[str]] = {}

    async def resolve(self, host: str) -> list[str]:
        """Do what `look_up` does. If the caller gives up, the lookup continues, and a later call gets its result."""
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
