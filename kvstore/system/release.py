"""The release of this software. It is read once, because an upgrade replaces the files before the node is restarted."""

from importlib import metadata
from typing import Final

RELEASE: Final = next((found.version for found in metadata.distributions(name="paxos-kvstore")), "unknown")
