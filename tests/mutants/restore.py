"""Deliberate bugs in session ownership and backup restore.

Each `Edit(function, old, new)` patches source text. The mutant's `test` must then fail.

By default a restore *bumps* (raises) the revision to a number that grows with the time of the first start,
so that no revision seen by a client is reused.
"""

from typing import Final

from kvstore.api.session import SessionService
from kvstore.api.waits import ConsensusWaits
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.restore import bump_revision_after_restore, prepare_for_restore
from tests.mutants.mutant import Edit, Mutant

_OWNERSHIP: Final = "tests/api/session/test_ownership.py"

MUTANTS: Final = (
    Mutant(
        "resumes a session with only one of cluster id and token",
        # The patched condition compares the cluster id, and then the token with `secrets.compare_digest`.
        Edit(SessionService._owns_session, " and secrets", " or secrets"),
        test=f"{_OWNERSHIP}::test_forged_resume_is_rejected_without_disturbing_the_owner",
    ),
    Mutant(
        "rejects a resume before catching up",
        Edit(SessionService._authorize_resume, "await self._waits.wait_for_read_index(Context())", "pass"),
        test=f"{_OWNERSHIP}::test_lagging_node_catches_up_before_it_rejects_a_resume",
    ),
    Mutant(
        "executes a write meant for the cluster before a restore",
        Edit(ConsensusWaits.check_cluster_id, "expected != actual", "False"),
        test=f"{_OWNERSHIP}::test_unary_write_for_another_cluster_is_not_proposed",
    ),
    Mutant(
        "bumps the revision by the same amount in every restore",
        Edit(bump_revision_after_restore, "(bootstrap_time_ms - epoch_ms) * _REVISIONS_PER_MS", "0"),
        test="tests/state/test_restore.py::test_later_restore_of_the_same_backup_starts_higher",
    ),
    Mutant(
        "leaves history readable after a restore",
        Edit(Keyspace.bump_revision_to, "self.compacted_revision = revision", "pass"),
        test="tests/state/test_restore.py::test_restore_keeps_keys_and_drops_history_and_tokens",
    ),
    Mutant(
        "restores the unlogged records of the old cluster",
        Edit(prepare_for_restore, "UNLOGGED_ROWS_GLOB, ", ""),
        test="tests/state/test_restore.py::test_unlogged_records_of_the_old_node_are_dropped",
    ),
)
