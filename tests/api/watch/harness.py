"""Test harness for the watch hub, with manual control over its steps and its clients' reads.

The *hub* matches applied changes to a node's watches. Each *step* does a bounded part of that work.
"""

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchResponse

from kvstore.api.watch.events import WatchLimits
from kvstore.api.watch.hub import WatchHub
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import entry


class Client:
    """Collects a stream's responses. Set `is_reading` to False to simulate a slow client."""

    def __init__(self, hub: WatchHub) -> None:
        self.stream = hub.open(self._receive)
        self.responses: list[WatchResponse] = []
        self.is_reading = True
        self.stream.allow_next_delivery()

    def resume_reading(self) -> None:
        self.is_reading = True
        self.stream.allow_next_delivery()

    def watch(self, key: bytes, range_end: bytes = b"", **options) -> None:
        self.stream.create(WatchCreateRequest(key=key, range_end=range_end, **options))

    def take_responses(self) -> list[WatchResponse]:
        """Return and clear the responses received so far."""
        responses, self.responses = self.responses, []
        return responses

    def events(self, watch_id: int = 0) -> list[str]:
        """Take all responses, and return the formatted events of one watch."""
        responses = [response for response in self.take_responses() if response.watch_id == watch_id]
        return [format_event(event) for response in responses for event in response.events]

    def _receive(self, responses: list[bytes]) -> None:
        self.responses += map(WatchResponse.FromString, responses)
        if self.is_reading:
            self.stream.allow_next_delivery()


class HubHarness:
    """A hub over a fake replica. The hub runs only when a test calls `hub.step` or `run_until_idle`."""

    def __init__(self, **limits: int) -> None:
        self.replica = FakeReplica()
        self.hub = WatchHub(self.replica, WatchLimits(**limits))
        self.replica.add_apply_listener(self.hub.queue_new_changes)

    @property
    def revision(self) -> int:
        return self.replica.store.revision

    def client(self) -> Client:
        return Client(self.hub)

    def write(self, *commands) -> None:
        """Apply `commands` as one slot, without running the hub."""
        self.replica.apply_all([command if isinstance(command, Entry) else entry(command) for command in commands])

    def run_until_idle(self) -> None:
        while self.hub.step():
            pass

    def write_and_deliver(self, *commands) -> None:
        """Apply each command as its own slot, and run the hub until it is idle after each."""
        for command in commands:
            self.write(command)
            self.run_until_idle()


def format_event(event: Event) -> str:
    """Format as `revision key=value`, or `revision -key` for a deletion, followed by any `(previous value)`."""
    kv = event.kv
    text = f"-{kv.key.decode()}" if event.type == Event.DELETE else f"{kv.key.decode()}={kv.value.decode()}"
    before = f" ({event.prev_kv.value.decode()})" if event.HasField("prev_kv") else ""
    return f"{kv.mod_revision} {text}{before}"
