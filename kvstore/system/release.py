"""The version number of the installed package, or "unknown" if the package is not installed.

The number is read once, at import. An upgrade replaces the package's files before the node is restarted, and the
running node must still report its own release.
"""

from importlib import metadata
from typing import Final

RELEASE: Final = next((package.version for package in metadata.distributions(name="paxos-kvstore")), "unknown")
