"""The watch workload: clients that watch a key range through each node's production watch code.

A watcher reconnects to a random node at random times, resumes after its last revision, and sometimes reads slowly. It
must receive every event exactly once and in order, except for revisions that the server reports as compacted.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random

from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchResponse

from kvsim.checkers.invariants import InvariantTracker
from kvsim.checkers.post_run import WatchEvent
from kvsim.engine.machine import Machine
from kvsim.engine.scheduler import Scheduler
from kvsim.engine.watch_server import WatchServer
from kvsim.events import MachineId
from kvstore.api.watch.stream import WatchStream


class Watcher:
    """A client that watches the keys in [key, range_end), starting at the first revision.

    Args:
        nodes: Returns the nodes to which the watcher may connect.
        is_history_compacted: Whether a compaction may have removed an event's previous value.

    Attributes:
        reconnect_interval_max_s: The longest time between reconnects.
        slow_read_chance: The probability of a pause after each batch of responses.
    """

    def __init__(
        self,
        name: str,
        *,
        key: bytes,
        range_end: bytes,
        nodes: Callable[[], Sequence[MachineId]],
        machines: Mapping[MachineId, Machine],
        scheduler: Scheduler,
        tracker: InvariantTracker,
        rng: Random,
        latency_s: float,
        reconnect_interval_max_s: float,
        is_history_compacted: bool,
    ) -> None:
        self.name = name
        self._rng = rng
        self._nodes = nodes
        self.reconnect_interval_max_s = reconnect_interval_max_s
        self.slow_read_chance = 0.1
        self.revision = 0  # the revision up to which all events have been received or reported as compacted
        self.events: list[WatchEvent] = []
        self.missed: list[range] = []
        """Revisions that were compacted before they were delivered."""
        self._request = WatchCreateRequest(
            key=key, range_end=range_end, prev_kv=True, fragment=self._rng.random() < 0.5, progress_notify=True
        )
        self._machines = machines
        self._scheduler = scheduler
        self._tracker = tracker
        self._latency_s = latency_s
        self._is_history_compacted = is_history_compacted
        self._connection = 0  # counts reconnects, so that responses to an earlier stream are ignored
        # The machine to which the current stream was opened, or 0 before the first `connect`.
        self._node = 0
        self._stream: WatchStream | None = None
        # The server can split a response into fragments. This list collects their events until the last fragment
        # arrives.
        self._fragments: list[WatchEvent] = []
        # Whether the server has canceled the current watch because of a compaction.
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
        """Check that the watcher received exactly the expected events, in order.

        `all_events` lists every change of a key during the run. An event is expected if its key is watched, unless the
        server reported its revision as compacted. In a run with compactions, a received event may lack its previous
        value.
        """
        expected = [event for event in all_events if self._must_receive(event)]
        self._tracker.checks["Watch delivery"] += len(expected)
        for number, (actual, event) in enumerate(zip(self.events, expected, strict=False)):
            lost_previous_value = self._is_history_compacted and actual == event._replace(prev_value=None)
            if actual != event and not lost_previous_value:
                self._tracker.fail("Watch delivery", f"{self.name} got {actual} as event {number}; expected {event}")
        if len(self.events) != len(expected):
            self._tracker.fail("Watch delivery", f"{self.name} got {len(self.events)} events of {len(expected)}")

    def _must_receive(self, event: WatchEvent) -> bool:
        key = self._request.key
        end = self._request.range_end
        is_watched = key <= event.key < end if end else event.key == key
        return is_watched and not any(event.revision in revisions for revisions in self.missed)

    def _reconnect(self) -> None:
        stream = self._stream
        if stream is not None:
            self._send(lambda _server: stream.close())
            self._stream = None
        self.connect()

    def _open(self, connection: int, server: WatchServer) -> None:
        """Create the watch on `server`, unless the watcher has reconnected since it sent this request."""
        if connection != self._connection:
            return

        def deliver(responses: Sequence[bytes]) -> None:
            self._scheduler.after(self._latency_s, lambda: self._receive(connection, responses))

        stream = server.hub.open(deliver)
        self._stream = stream
        self._request.start_revision = self.revision + 1
        stream.create(self._request)
        stream.request_progress()
        stream.allow_next_delivery()  # flow control: lets the server send one more batch of responses

    def _receive(self, connection: int, responses: Sequence[bytes]) -> None:
        """Handle a batch of encoded responses, and then ask for the next batch, sometimes after a pause."""
        stream = self._stream
        if connection != self._connection or stream is None:
            return
        for encoded in responses:
            self._on_response(WatchResponse.FromString(encoded))
        pause_s = 0.0
        if self._rng.random() < self.slow_read_chance:
            pause_s = self._rng.random() * self.reconnect_interval_max_s / 2
        self._scheduler.after(pause_s, lambda: self._send(lambda _server: stream.allow_next_delivery()))

    def _on_response(self, response: WatchResponse) -> None:
        """Record a response's events, or the revisions lost to a compaction, and check the order of revisions."""
        if response.created or self._canceled:
            return
        if response.canceled:
            if response.compact_revision <= self.revision + 1:
                self._tracker.fail(
                    "Watch delivery", f"{self.name} was canceled at revision {self.revision}: {response}"
                )
            self.missed.append(range(self.revision + 1, response.compact_revision))
            self.revision = response.compact_revision - 1
            self._canceled = True
            return

        self._fragments += map(_decode_event, response.events)
        if response.fragment:
            return
        events, self._fragments = self._fragments, []
        revision = response.header.revision
        are_in_range = all(self.revision < event.revision <= revision for event in events)
        if revision < self.revision or not are_in_range:
            self._tracker.fail("Watch delivery", f"{self.name} at {self.revision} got revision {revision}: {events}")
        self.revision = revision
        self.events += events

    def _send(self, action: Callable[[WatchServer], None]) -> None:
        """Run `action` on the current node's watch server after the network latency."""
        node = self._node
        self._scheduler.after(self._latency_s, lambda: self._machines[node].call_watch_server(action))


def _decode_event(event: Event) -> WatchEvent:
    value = None if event.type == Event.DELETE else event.kv.value
    prev_value = event.prev_kv.value if event.HasField("prev_kv") else None
    return WatchEvent(event.kv.mod_revision, event.kv.key, value, prev_value)
