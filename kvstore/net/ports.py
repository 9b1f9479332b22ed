"""Which ports a local cluster uses, and whether they are free."""

import os
import random
import socket
from typing import Final

from kvstore.net import bind_socket

__all__ = ["HOST", "PORTS_PER_NODE", "BasePort", "free_base_port", "is_free"]

HOST: Final = "127.0.0.1"
PORTS_PER_NODE: Final = 10


class BasePort(int):
    """A number, claimed as long as this object lives: ``free_base_port`` gives it to nobody else, in any process.

    The ports of a node that has not started yet, or is dead for a while, look free. So who asks for some binds the base
    port for UDP too, which nobody here uses. Raises OSError where somebody else has done that. ``getaddrinfo`` takes no
    kind of int but int itself: give it ``int(port)``.
    """

    _claim: int
    """The socket's descriptor: a socket object would complain of not having been closed."""

    def __new__(cls, port: int) -> "BasePort":
        with socket.socket(type=socket.SOCK_DGRAM) as claim:
            claim.bind((HOST, port))
            claimed = super().__new__(cls, port)
            claimed._claim = claim.detach()
        return claimed

    def __del__(self) -> None:
        os.close(self._claim)


def free_base_port(*, nodes: int = 3) -> BasePort:
    """A base port with which all ports of a local cluster are free, and stay so as long as the returned object lives.

    Below the range from which systems pick ports for outgoing connections, so that none of those takes one meanwhile.
    """
    rng = random.SystemRandom()  # two test runs with the same seed must not try the same ports in the same order
    for base in rng.sample(range(10_000, 32_000, PORTS_PER_NODE * 10), k=200):
        try:
            claimed = BasePort(base)
        except OSError:
            continue
        if all(is_free(f"{HOST}:{base + PORTS_PER_NODE * i + peer}") for i in range(nodes) for peer in (0, 1)):
            return claimed
    raise OSError("found no free ports between 10000 and 32000")


def is_free(address: str) -> bool:
    """Whether a server could listen on ``HOST:PORT`` now. False too where this machine does not have the address."""
    try:
        bind_socket(address).close()
    except OSError:
        return False
    return True
