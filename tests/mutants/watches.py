"""Deliberate bugs in watch delivery: response boundaries, progress notifications and the event cache.

Each `Edit(function, old, new)` patches source text. A random simulation must then fail.

A node's `WatchHub` reads new events from the store and distributes them. A `Feed` caches the events for identical
watches, and a `WatchStream` serves one client's gRPC stream.
"""

from typing import Final

from kvstore.api.watch.hub import Feed, WatchHub, WatchStream
from tests.mutants.mutant import Edit, Mutant

MUTANTS: Final = (
    Mutant(
        "splits a revision across two watch responses",
        Edit(Feed.read, "bisect_right(revisions, revisions[index])", "index + 1"),
    ),
    Mutant(
        "reports the store's revision instead of the watcher's",
        Edit(
            WatchStream._next_responses,
            "self._hub.encode_header(next_revision - 1)",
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
            WatchHub._queue_next_page_of_changes, "self.store.position_after(changes[-1])", "self.store.revision + 1, 0"
        ),
    ),
)
