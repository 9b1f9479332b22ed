"""Allocation of free ports for local clusters.

A cluster gets a *block* of 100 consecutive ports, and each node gets ten of them. In the block with the *base port*
12300, the first node serves clients on 12300 and peers on 12301, and the second node uses 12310 and 12311.
"""

import errno
import os
import random
import socket
from typing import Final

from kvstore.net import bind_socket

HOST: Final = "127.0.0.1"
PORTS_PER_NODE: Final = 10
_NODES_PER_BLOCK: Final = 10
_CLIENT_AND_PEER_OFFSETS: Final = (0, 1)  # from a node's first port


class ReservedBasePort(int):
    """The first port of a block, reserved against other callers of `free_base_port` while this object lives.

    Checking whether a block's TCP ports are in use is not enough, because the ports of a temporarily stopped node look
    free. So this object binds a UDP socket to the base port. Any other process that tries to reserve the block fails to
    bind the same UDP port.

    Pass `int(port)` to `getaddrinfo`, which rejects subclasses of int.
    """

    _reservation_fd: int
    """The UDP socket's file descriptor.

    The socket object is not kept, because it would emit a ResourceWarning when it is garbage collected.
    """

    def __new__(cls, port: int) -> "ReservedBasePort":
        """Reserve `port`, or raise `OSError` if it is already reserved."""
        with socket.socket(type=socket.SOCK_DGRAM) as reservation:
            reservation.bind((HOST, port))
            reserved = super().__new__(cls, port)
            reserved._reservation_fd = reservation.detach()
        return reserved

    def __del__(self) -> None:
        os.close(self._reservation_fd)


def free_base_port(*, nodes: int = 3) -> ReservedBasePort:
    """Reserve a block of ports in which the client and peer ports of `nodes` nodes are free.

    The block lies below the ephemeral range, so outgoing connections cannot take its ports.

    Raises:
        OSError: If no free block is found.
    """
    rng = random.SystemRandom()  # two test runs with the same seed must not try the same ports in the same order
    bases = range(10_000, 32_000, PORTS_PER_NODE * _NODES_PER_BLOCK)
    for base in rng.sample(bases, k=200):
        try:
            reserved = ReservedBasePort(base)
        except OSError:
            continue
        ports = []
        for index in range(nodes):
            first_port = base + PORTS_PER_NODE * index
            ports += [first_port + offset for offset in _CLIENT_AND_PEER_OFFSETS]
        if all(is_free(f"{HOST}:{port}") for port in ports):
            return reserved
    raise OSError("found no free ports between 10000 and 32000")


def is_free(address: str) -> bool:
    """Return whether a server on this machine could listen on `HOST:PORT` now."""
    return check_bind(address) is None


def check_bind(address: str) -> str | None:
    """Return why a server on this machine could not listen on `HOST:PORT` now, or None if it could."""
    try:
        bind_socket(address).close()
    except (socket.gaierror, UnicodeError):  # a name with an empty or overlong label raises UnicodeError
        return "the host name does not resolve"
    except OSError as error:
        causes: dict[int | None, str] = {
            errno.EADDRINUSE: "the port is in use",
            errno.EADDRNOTAVAIL: "the host is not an address of this machine",
        }
        return causes.get(error.errno, str(error))
    return None
