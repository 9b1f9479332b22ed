"""Runs the production watch hub in a simulated node.

Each `SimulatedProcess` has a `WatchServer`. The simulated watchers reach it through `Machine.call_watch_server`.
"""

from random import Random

from kvsim.events import MachineId
from kvstore.api.backend import HeaderFields
from kvstore.api.watch.events import WatchLimits
from kvstore.api.watch.hub import WatchHub
from kvstore.state.reader import StoreReader


class WatchServer:
    """Runs one process's `WatchHub`, which sends the store's events to all watch streams."""

    def __init__(self, machine_id: MachineId, store: StoreReader, rng: Random) -> None:
        self.store = store
        self._machine_id = machine_id
        # Draw the hub's limits on buffer sizes and on the work per call. Often pick tiny values, so that even a short
        # run reaches the limits.
        limits = WatchLimits(
            response_bytes_max=rng.choice((1, 100, 64 << 10)),
            fragment_bytes_max=rng.choice((1, 100, 2 << 20)),
            inbox_bytes_max=rng.choice((1, 32 << 20)),  # changes not yet matched to watches
            feed_bytes_max=rng.choice((1, 5000, 32 << 20)),  # matched events that are kept for slow watches
            page_rows_max=rng.choice((1, 5, 1000)),  # the rows of history that a lagging watch reads at a time
            cached_pages_max=rng.choice((0, 1, 8)),
            step_matches_max=rng.choice((1, 1000)),  # this limit and the next bound the work of one `hub.step()`
            step_responses_max=rng.choice((1, 64)),
        )
        self.hub = WatchHub(self, limits)

    def header_fields(self) -> HeaderFields:
        """Return constant response header fields."""
        return HeaderFields(cluster_id=1, member_id=self._machine_id, raft_term=1)

    def on_iteration_end(self) -> None:
        """Notify the watchers of the changes that this iteration of the node loop has applied."""
        self.hub.queue_new_changes()
        self.drain()

    def drain(self) -> None:
        """Run the hub until it is idle."""
        while self.hub.has_work:
            self.hub.step()
