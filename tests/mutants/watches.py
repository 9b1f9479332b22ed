"""Deliberate bugs in watch delivery: response boundaries, progress notifications and the event cache.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

A node's `WatchHub` reads new events from the store and distributes them. A `Feed` caches the events for identical
watches, and a `WatchStream` serves one client's gRPC stream.
"""

from typing import Final

from kvstore.api.watch.hub import Feed, WatchHub, WatchStream
from kvstore.state.store import Store
from tests.mutants.mutant import Edit, Mutant

_TESTS: Final = "tests/api/watch/test_hub.py"

MUTANTS: Final = (
    Mutant(
        "splits a revision across two watch responses",
        Edit(Feed.read, "bisect_right(revisions, revisions[index])", "index + 1"),
    ),
    Mutant(
        "reports the store's revision instead of the watcher's",
        Edit(
            WatchStream._next_responses,
            "self._hub.encode_header(watch.next_revision - 1)",
            "self._hub.encode_header(self._hub.store.revision)",
        ),
    ),
    Mutant(
        "sends a progress notification ahead of pending events",
        Edit(WatchStream._is_synced, "watch in watch.feed.synced_watches and ", ""),
    ),
    Mutant(
        "evicts cached events without advancing the start revision",
        Edit(Feed.trim, "self.start_revision = before", "pass"),
    ),
    Mutant(
        "reads only the first page of new events",
        # The position to read next is a revision and a row id, where row 0 means the start of that revision.
        Edit(
            WatchHub._queue_next_page_of_changes,
            "self.store.changes.position_after(changes[-1])",
            "self.store.revision + 1, 0",
        ),
    ),
    Mutant(
        "does not notify a quiet watch of a compaction",
        Edit(WatchHub._notify_compaction, "watch.compaction_notice_due = True", "pass"),
        test="tests/sim/test_watches.py::test_quiet_watch_fails_over_after_a_compaction",
    ),
    Mutant(
        "notifies a watch of a compaction before it has reached it",
        Edit(WatchHub._has_new_compaction, " <= self.revision", ""),
        test=f"{_TESTS}::test_notification_of_a_compaction_follows_the_undelivered_events",
    ),
    Mutant(
        "resumes a watch whose key changed in the compacted history",
        Edit(Store.is_unchanged_until_compaction, "mod_revision < since", "mod_revision <= since"),
        test=f"{_TESTS}::test_watch_from_compacted_revision_continues_only_if_it_missed_nothing",
    ),
    Mutant(
        "resumes a watch across a restore",
        Edit(Store.is_unchanged_until_compaction, "int(read_meta_value(self._connection, BUMPED_TO_ROW) or 0)", "0"),
        test=f"{_TESTS}::test_watch_from_before_a_restore_is_canceled",
    ),
)
