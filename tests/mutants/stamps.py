"""Deliberate bugs in the times and authors of changes."""

from typing import Final

from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.replica.storage.maintainer import Maintainer
from kvstore.state.mvcc.stamps import Stamper
from kvstore.state.store import Store
from tests.mutants.mutant import Edit, Mutant

_STATE: Final = "tests/state/mvcc/test_stamps.py"

MUTANTS: Final = (
    Mutant(
        "stamps batches with the leader's own clock",
        Edit(ClusterClock._read, "readings[-majority]", "local_ms"),
        test="tests/sim/test_stamps.py::test_wrong_clocks_do_not_spoil_the_times",
    ),
    Mutant(
        "restarts the retention of history with the node",
        Edit(Maintainer._compact, "not self._has_recalled", "False"),
        test="tests/sim/test_downtime.py::test_retention_follows_the_stamps_across_short_runs",
    ),
    Mutant(
        "lets the time of stamps go back",
        Edit(Stamper.begin_batch, "max(self.time_ms, time_ms)", "time_ms"),
        test=f"{_STATE}::test_time_never_goes_back",
    ),
    Mutant(
        "shows the author of a key that the caller may not read",
        Edit(Store.stamps_in_steps, "self.auth.check_get(principal, key)", "pass"),
        test=f"{_STATE}::test_stamps_need_permission_to_read_the_key",
    ),
)
