"""The benchmark suites. Each is a subcommand of `python -m benchmarks` and a table in docs/performance.md."""

from typing import Final

from benchmarks.suites import (
    api,
    archive,
    compare,
    connections,
    embedded,
    fleet,
    isolation,
    keys,
    kubernetes,
    membership,
    scaling,
    security,
    size,
    storage,
    zones,
)

SUITES: Final = (
    compare.SUITE,
    connections.SUITE,
    zones.SUITE,
    fleet.SUITE,
    embedded.SUITE,
    keys.SUITE,
    size.SUITE,
    compare.NETWORK_SUITE,
    compare.FAILOVER_SUITE,
    security.SUITE,
    isolation.SUITE,
    kubernetes.SUITE,
    scaling.SUITE,
    api.SUITE,
    archive.SUITE,
    storage.SUITE,
    membership.SUITE,
)
