"""The watch workload: clients that watch a key range through each node's production watch code.

A watcher reconnects to a random node at random times, resumes after its last revision, and sometimes reads slowly. It
must receive every event exactly once and in order, except for revisions that the server reports as compacted.
"""

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchResponse

from kvstore.api.backend import HeaderFields
from kvstore.api.watch.events import WatchLimits
from kvstore.api.watch.hub import WatchHub, WatchStream
from kvstore.sim.events import MachineId
from kvstore.state.store import Store

if TYPE_CHECKING:
    from kvstore.sim.world import World


class WatchEvent(NamedTuple):
    """A change to a key. `value` is None for a deletion, and `prev_value` is None for a creation."""

    revision: int
    key: bytes
    value: bytes | None
    prev_value: bytes | None


class WatchServer:
    """Runs one process's `WatchHub`, which sends the store's events to all watch streams."""

    def __init__(self, machine_id: MachineId, store: Store, rng: Random) -> None:
        self.store = store
        self._machine_id = machine_id
        # Buffer sizes and work per call are often tiny, so that short runs reach these limits.
        limits = WatchLimits(
            response_bytes_max=rng.choice((1, 100, 64 << 10)),
            fragment_bytes_max=rng.choice((1, 100, 2 << 20)),
            inbox_bytes_max=rng.choice((1, 32 << 20)),  # changes not yet matched to watches
            feed_bytes_max=rng.choice((1, 5000, 32 << 20)),  # matched events that are kept for slow watches
            page_rows_max=rng.choice((1, 5, 1000)),  # history that is read at once for a watch that is catching up
            cached_pages_max=rng.choice((0, 1, 8)),
            step_matches_max=rng.choice((1, 1000)),  # this limit and the next bound the work of one `hub.step()`
            step_responses_max=rng.choice((1, 64)),
        )
        self.hub = WatchHub(self, limits)

    def header_fields(self) -> HeaderFields:
        """Return constant response header fields."""
        return HeaderFields(cluster_id=1, member_id=self._machine_id, raft_term=1)

    def on_iteration_end(self) -> None:
        """Dispatch the events of the log entries that this pass of the node's loop applied."""
        self.hub.queue_new_changes()
        self.drain()

    def drain(self) -> None:
        """Run the hub until it is idle."""
        while self.hub.has_work:
            self.hub.step()


class Watcher:
    """Watches [key, range_end) from the first revision.

    Args:
        nodes: Returns the nodes to choose from.
    """

    def __init__(
        self,
        name: str,
        world: "World",
        *,
        key: bytes,
        range_end: bytes,
        nodes: Callable[[], Sequence[MachineId]],
        slow_read_chance: float = 0.1,
    ) -> None:
        self.name = name
        self._rng = world.rng(f"watcher {name}")
        self._nodes = nodes
        self.reconnect_interval_max_s = 2 * world.config.election_timeout_s  # the longest time between reconnects
        self.revision = 0  # the revision up to which all events have been received or reported as compacted
        self.events: list[WatchEvent] = []
        self.missed: list[range] = []
        """Revisions that were compacted before they were delivered."""
        self._request = WatchCreateRequest(
            key=key, range_end=range_end, prev_kv=True, fragment=self._rng.random() < 0.5, progress_notify=True
        )
        self._machines = world.machines
        self._scheduler = world.scheduler
        self._tracker = world.invariant_tracker
        self._latency_s = world.config.latency_s
        self._history_is_compacted = world.config.compaction_retention_s is not None
        self._slow_read_chance = slow_read_chance
        self._connection = 0  # counts reconnects, so that responses to an earlier stream are ignored
        self._node = 0
        self._stream: WatchStream | None = None
        self._fragments: list[WatchEvent] = []
        self._canceled = False

    def connect(self) -> None:
        """Open a stream to a random node, starting after `revision`."""
        self._connection += 1
        self._node = self._rng.choice(self._nodes())
        self._fragments.clear()
        self._canceled = False
        connection = self._connection
        self._send(lambda server: self._open(connection, server))
        self._scheduler.after(self._rng.uniform(0.1, 1.0) * self.reconnect_interval_max_s, self._reconnect)

    def check(self, all_events: Iterable[WatchEvent]) -> None:
        """Check the received events against `all_events`. Compaction may remove an event's previous value."""
        key, end = self._request.key, self._request.range_end
        expected = [
            event
            for event in all_events
            if (key <= event.key < end if end else event.key == key)
            and not any(event.revision in revisions for revisions in self.missed)
        ]
        self._tracker.checks["Watch delivery"] += len(expected)
        for number, (actual, event) in enumerate(zip(self.events, expected, strict=False)):
            if actual != event and not (self._history_is_compacted and actual == event._replace(prev_value=None)):
                self._tracker.fail("Watch delivery", f"{self.name} got {actual} as event {number}; expected {event}")
        if len(self.events) != len(expected):
            self._tracker.fail("Watch delivery", f"{self.name} got {len(self.events)} events of {len(expected)}")

    def _reconnect(self) -> None:
        if (stream := self._stream) is not None:
            self._send(lambda _server: stream.close())
            self._stream = None
        self.connect()

    def _open(self, connection: int, server: WatchServer) -> None:
        if connection != self._connection:
            return
        self._stream = stream = server.hub.open(
            lambda responses: self._scheduler.after(self._latency_s, lambda: self._receive(connection, responses))
        )
        self._request.start_revision = self.revision + 1
        stream.create(self._request)
        stream.request_progress()
        stream.allow_next_delivery()  # flow control: lets the server send one more batch of responses

    def _receive(self, connection: int, responses: Sequence[bytes]) -> None:
        stream = self._stream
        if connection != self._connection or stream is None:
            return
        for encoded in responses:
            self._on_response(WatchResponse.FromString(encoded))
        pause_s = (
            self._rng.random() * self.reconnect_interval_max_s / 2
            if self._rng.random() < self._slow_read_chance
            else 0.0
        )
        self._scheduler.after(pause_s, lambda: self._send(lambda _server: stream.allow_next_delivery()))

    def _on_response(self, response: WatchResponse) -> None:
        if response.created or self._canceled:
            return
        if response.canceled:
            if response.compact_revision <= self.revision + 1:
                self._tracker.fail(
                    "Watch delivery", f"{self.name} was canceled at revision {self.revision}: {response}"
                )
            self.missed.append(range(self.revision + 1, response.compact_revision))
            self.revision, self._canceled = response.compact_revision - 1, True
            return
        self._fragments += map(_decode_event, response.events)
        if response.fragment:
            return
        events, self._fragments = self._fragments, []
        revision = response.header.revision
        if revision < self.revision or any(not self.revision < event.revision <= revision for event in events):
            self._tracker.fail("Watch delivery", f"{self.name} at {self.revision} got revision {revision}: {events}")
        self.revision = revision
        self.events += events

    def _send(self, action: Callable[[WatchServer], None]) -> None:
        node = self._node
        self._scheduler.after(self._latency_s, lambda: self._machines[node].call_watch_server(action))


def _decode_event(event: Event) -> WatchEvent:
    value = None if event.type == Event.DELETE else event.kv.value
    prev_value = event.prev_kv.value if event.HasField("prev_kv") else None
    return WatchEvent(event.kv.mod_revision, event.kv.key, value, prev_value)
