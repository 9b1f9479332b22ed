"""The cluster versions that this release supports."""

from typing import Final

LATEST_CLUSTER_VERSION: Final = 9
"""The highest cluster version that this release supports.

A new command, message or snapshot format needs a new version, and may be used only once `Configuration.version` has
reached it.
"""

OLDEST_PEER_VERSION: Final = 9
"""A peer must support this version. Older builds wrote the same files, but send other messages."""
