"""Mistakes about watches: what may share a response, how far a watcher is said to be, what a feed still remembers."""

from typing import Final

from kvstore.api.watch.hub import Feed, Hub, Stream
from tests.mutants.mutant import Edit, Mutant

__all__ = ["WATCHES"]

WATCHES: Final[tuple[Mutant, ...]] = (
    Mutant(
        "divides a revision between two responses",
        Edit(Feed.read, "bisect_right(revisions, revisions[index])", "index + 1"),
    ),
    Mutant(
        "tells a watcher how far the state is, not how far the watcher is",
        Edit(Stream._next_responses, "self._hub.head(next_revision - 1)", "self._hub.head(self._hub.store.revision)"),
    ),
    Mutant(
        "tells of progress while events are still on their way",
        Edit(Stream._is_synced, "watch in watch.feed.waiting and ", ""),
    ),
    Mutant(
        "forgets events and takes itself for whole",
        Edit(Feed.trim, "self.start_revision = before", "pass"),
    ),
    Mutant(
        "takes one page of a turn for all of it",
        Edit(Hub._read, "self.store.position_after(changes[-1])", "self.store.revision + 1, 0"),
    ),
)
