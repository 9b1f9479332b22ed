"""The cluster versions that this release supports."""

from typing import Final

LATEST_CLUSTER_VERSION: Final = 13
"""The highest cluster version that this release supports.

A new command, message or snapshot format needs a new version, and may be used only once the cluster version has
reached it. So does a new rule for applying an existing command, which must depend on `CommandBatch.version`.
"""

OLDEST_PEER_VERSION: Final = 13
"""A peer must support this version. Older builds wrote the same files, but apply some commands differently."""

ENDS_WITH_KEYS_VERSION: Final = 12
"""Earlier batches ignore `LeaseGrantRequest.ends_with_keys`, which an older node logs without knowing it."""


def version_in_use(recorded: int) -> int:
    """Return the cluster version whose rules apply, given the one that a configuration records.

    Data from an older build records a version below `OLDEST_PEER_VERSION`. No peer can be that old, so there is no
    release to go back to, and nothing to wait for.
    """
    return max(recorded, OLDEST_PEER_VERSION)
