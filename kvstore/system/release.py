"""The release of this software. It is read once, because an upgrade replaces the files before the node is restarted."""

from importlib import metadata
from typing import Final

RELEASE: Final = metadata.version("paxos-kvstore")
