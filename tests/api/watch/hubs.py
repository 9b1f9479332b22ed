"""A hub over a replica of one node, and clients that read from it as the stories want."""

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchResponse

from kvstore.api.watch.events import WatchLimits
from kvstore.api.watch.hub import Hub
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import entry

__all__ = ["Client", "World", "brief"]


class Client:
    """Takes what comes, as soon as it comes; with ``reads`` False not any more."""

    def __init__(self, hub: Hub) -> None:
        self.stream = hub.open(self._take)
        self.responses: list[WatchResponse] = []
        self.reads = True
        self.stream.ask()

    def read_on(self) -> None:
        self.reads = True
        self.stream.ask()

    def watch(self, key: bytes, range_end: bytes = b"", **options) -> None:
        self.stream.create(WatchCreateRequest(key=key, range_end=range_end, **options))

    def take(self) -> list[WatchResponse]:
        """What has come since the last time."""
        taken, self.responses = self.responses, []
        return taken

    def events(self, watch_id: int = 0) -> list[str]:
        """In short, of what has come since the last time; other responses are left out."""
        return [brief(event) for response in self.take() if response.watch_id == watch_id for event in response.events]

    def _take(self, responses: list[bytes]) -> None:
        self.responses += map(WatchResponse.FromString, responses)
        if self.reads:
            self.stream.ask()


class World:
    """``step`` runs only where a story says so: ``settle`` until there is nothing more to do."""

    def __init__(self, **limits: int) -> None:
        self.replica = FakeReplica()
        self.hub = Hub(self.replica, WatchLimits(**limits))
        self.replica.watch_applied(self.hub.take_in)

    @property
    def revision(self) -> int:
        return self.replica.store.revision

    def client(self) -> Client:
        return Client(self.hub)

    def write(self, *commands) -> None:
        """In one turn, without a step of the hub."""
        self.replica.apply_all([one if isinstance(one, Entry) else entry(one) for one in commands])

    def settle(self) -> None:
        while self.hub.step():
            pass

    def do(self, *commands) -> None:
        """Each in a turn of its own, and what comes of it."""
        for command in commands:
            self.write(command)
            self.settle()


def brief(event: Event) -> str:
    """``revision key=value``, or ``revision -key`` for a deletion; ``(value)`` is what there was before."""
    kv = event.kv
    text = f"-{kv.key.decode()}" if event.type == Event.DELETE else f"{kv.key.decode()}={kv.value.decode()}"
    before = f" ({event.prev_kv.value.decode()})" if event.HasField("prev_kv") else ""
    return f"{kv.mod_revision} {text}{before}"
