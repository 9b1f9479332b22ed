"""Simulated network partitions for local clusters.

The program that controls the cluster blocks links, and each node consults `can_send` for its peer messages. That
program and the nodes all map the same file into memory, so a change takes effect everywhere at once.
"""

import mmap
from collections.abc import Iterable
from pathlib import Path
from typing import Final

NODES_MAX: Final = 9
_SIDE: Final = NODES_MAX + 1  # the side of the square matrix of links, which is indexed by node ids


class Partitions:
    """A matrix in the file `path` with one byte for each (sender, receiver) link. A non-zero byte blocks the link."""

    def __init__(self, path: Path) -> None:
        with path.open("a+b") as file:
            file.truncate(_SIDE * _SIDE)
            self._is_blocked = mmap.mmap(file.fileno(), 0)

    def can_send(self, sender: int, receiver: int) -> bool:
        """Return whether messages on this link are delivered."""
        if max(sender, receiver) > NODES_MAX:
            return True
        return not self._is_blocked[sender * _SIDE + receiver]

    def block(self, links: Iterable[tuple[int, int]]) -> None:
        """Block each (sender, receiver) link."""
        for sender, receiver in links:
            self._is_blocked[sender * _SIDE + receiver] = 1

    def heal(self) -> None:
        """Unblock all links."""
        self._is_blocked[:] = bytes(_SIDE * _SIDE)
