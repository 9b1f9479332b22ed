"""Deliberate bugs in how a running client treats a cluster that has been replaced."""

from typing import Final

from kvclient._connection.cluster_check import ClusterChecks
from kvclient._connection.identity import ClusterIdentity

from tests.mutants.mutant import Edit, Mutant

_FILE: Final = "tests/client/connection/test_replaced_cluster.py"
_CALLS_FAIL: Final = f"{_FILE}::test_calls_fail_until_the_data_is_back"
_IDLE: Final = f"{_FILE}::test_idle_client_refuses_a_new_cluster_that_has_passed_its_revision"

MUTANTS: Final = (
    Mutant(
        "lets a client write to a cluster that has lost data under the same id",
        Edit(ClusterChecks.has_passed, "return connection in self._passed", "return True"),
        test=f"{_CALLS_FAIL}[same cluster id-False]",
    ),
    Mutant(
        "lets a client follow an empty cluster once its revision has caught up",
        Edit(ClusterIdentity.refuse_unless_own, "cluster_id != self.id and", "False and"),
        test=f"{_IDLE}[direct-True]",
    ),
    Mutant(
        "lets a client follow an empty cluster behind a proxy",
        Edit(ClusterChecks.check_response, "failure is None and self._needs_check", "False and self._needs_check"),
        test=f"{_IDLE}[proxied-True]",
    ),
    Mutant(
        "lets a client take a lagging node for a cluster that has lost data",
        Edit(ClusterChecks._check, "await probe.read_current_header(status)", "status.header"),
        test=f"{_FILE}::test_lagging_follower_is_not_refused[False]",
    ),
)
