"""The cluster versions that this release supports."""

from typing import Final

LATEST_CLUSTER_VERSION: Final = 6
"""The highest cluster version that this release supports.

A new command, message or snapshot format needs a new version, and may be used only once `Configuration.version` has
reached it.
"""
