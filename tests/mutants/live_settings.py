"""Deliberate bugs in live settings, and in the replay of a key's history."""

from typing import Final

from kvclient.recipes.live import LiveUpdater

from kvstore.state.mvcc.history_scans import ChangeReader
from tests.mutants.mutant import Edit, Mutant

_FILE: Final = "tests/client/recipes/test_live.py"

MUTANTS: Final = (
    Mutant(
        "gives live settings their defaults when their folder is moved away",
        Edit(LiveUpdater._parse, "not any(folder) and not self._allow_empty", "False"),
        test=f"{_FILE}::test_empty_folder_is_invalid_unless_it_is_allowed",
    ),
    Mutant(
        "lets a replay skip to a key's newest change instead of its next change",
        Edit(ChangeReader.skip_unchanged, "if header.previous >= start:", "if False:"),
        test="tests/api/watch/test_sparse_history.py::test_no_event_is_skipped[0]",
    ),
)
