"""Deliberate bugs in how a running client treats a cluster that has been replaced."""

from typing import Final

from kvclient._connection.cluster_check import ClusterChecks
from kvclient._connection.identity import ClusterIdentity

from tests.mutants.mutant import Edit, Mutant

_FILE: Final = "tests/client/connection/test_replaced_cluster.py"
_CALLS_FAIL: Final = f"{_FILE}::test_calls_fail_until_the_data_is_back"

MUTANTS: Final = (
    Mutant(
        "lets a client write to a cluster that has lost data under the same id",
        Edit(ClusterChecks.has_passed, "return connection in self._passed", "return True"),
        test=f"{_CALLS_FAIL}[same cluster id-False]",
    ),
    Mutant(
        "lets a client follow an empty cluster once its revision has caught up",
        Edit(ClusterIdentity.find_refusal, "self._refusals[cluster_id] = failure", "pass"),
        test=f"{_CALLS_FAIL}[new cluster id-True]",
    ),
    Mutant(
        "lets a client take a lagging node for a cluster that has lost data",
        Edit(ClusterChecks._check, "await probe.read_current_header(status)", "status.header"),
        test=f"{_FILE}::test_lagging_follower_is_not_refused[False]",
    ),
)
