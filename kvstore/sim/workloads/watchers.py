"""Clients that watch, and the server's own hub in each process.

The hub works where it does in a server: when a turn ends it takes in what that has changed. The stream to a client is a
delay in each direction that keeps the order. It ends with its process, and whenever the watcher feels like it; then the
watcher goes on at any node, after the last revision that it was told of. Now and then it reads slowly.

Each response is judged by itself when it comes. In the end a watcher must have seen exactly what the decided logs say
has happened to its keys: each event once, in order, whatever died, was paused or was cut off meanwhile. Only a
compaction may take something from a watcher, and the watcher must be told of it.
"""

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Final, NamedTuple

from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchResponse

from kvstore.api.backend import HeaderFields
from kvstore.api.watch.events import WatchLimits
from kvstore.api.watch.hub import Hub, Stream
from kvstore.paxos.types import NodeId
from kvstore.sim.checkers.invariants import Ledger
from kvstore.sim.engine.scheduler import Scheduler
from kvstore.state.store import Store

__all__ = ["Seen", "WatchDesk", "Watcher"]

_SLOW_CHANCE: Final = 0.1


class Seen(NamedTuple):
    """An event. ``value`` None: the key was deleted. ``before``: the value that it had, None if it had none."""

    revision: int
    key: bytes
    value: bytes | None
    before: bytes | None


class WatchDesk:
    """Lives as long as its process. Its limits are small, so that whatever happens at one of them does happen."""

    def __init__(self, node_id: NodeId, store: Store, rng: Random) -> None:
        self.store = store
        self._node_id = node_id
        limits = WatchLimits(
            response_bytes_max=rng.choice((1, 100, 64 << 10)),
            fragment_bytes_max=rng.choice((1, 100, 2 << 20)),
            inbox_bytes_max=rng.choice((1, 32 << 20)),
            feed_bytes_max=rng.choice((1, 5000, 32 << 20)),
            page_rows_max=rng.choice((1, 5, 1000)),
            pages_max=rng.choice((0, 1, 8)),
            step_matches_max=rng.choice((1, 1000)),
            step_responses_max=rng.choice((1, 64)),
        )
        self.hub = Hub(self, limits)

    def header_fields(self) -> HeaderFields:
        return HeaderFields(cluster_id=1, member_id=self._node_id, raft_term=1)

    def turn_ended(self) -> None:
        self.hub.take_in()
        self.work()

    def work(self) -> None:
        while self.hub.has_work:
            self.hub.step()


Visit = Callable[[NodeId, Callable[[WatchDesk], None]], None]
"""Does something at a node's desk, if the node runs."""


class Watcher:
    """Watches [``key``, ``range_end``) from the first revision on. ``told``: it knows all that happened up to there."""

    def __init__(
        self,
        name: str,
        *,
        key: bytes,
        range_end: bytes,
        nodes: Callable[[], Sequence[NodeId]],
        visit: Visit,
        scheduler: Scheduler,
        ledger: Ledger,
        rng: Random,
        latency_s: float,
        stay_s: float,
        compacts: bool,
    ) -> None:
        """``nodes``: whom it may choose from. ``stay_s``: how long it stays with one at most.

        ``compacts``: whether history is compacted meanwhile.
        """
        self.name = name
        self.nodes = nodes
        self.stay_s = stay_s
        self.told = 0
        self.seen: list[Seen] = []
        self.missed: list[range] = []
        """Revisions that were compacted before it could see them."""
        self._request = WatchCreateRequest(
            key=key, range_end=range_end, prev_kv=True, fragment=rng.random() < 0.5, progress_notify=True
        )
        self._visit = visit
        self._scheduler = scheduler
        self._ledger = ledger
        self._rng = rng
        self._latency_s = latency_s
        self._compacts = compacts
        self._connection = 0
        self._node = NodeId(0)
        self._stream: Stream | None = None
        self._part: list[Seen] = []
        self._ended = False

    def connect(self) -> None:
        """To any node, from where it is."""
        self._connection += 1
        self._node = self._rng.choice(self.nodes())
        self._part.clear()
        self._ended = False
        connection = self._connection
        self._send(lambda desk: self._open(connection, desk))
        self._scheduler.after(self._rng.uniform(0.1, 1.0) * self.stay_s, self._leave)

    def check(self, happened: Iterable[Seen]) -> None:
        """Whether it has seen all of this that concerns it, and nothing else.

        Where history is compacted, an event may not know any more what was there before it.
        """
        key, end = self._request.key, self._request.range_end
        expected = [
            one
            for one in happened
            if (key <= one.key < end if end else one.key == key)
            and not any(one.revision in revisions for revisions in self.missed)
        ]
        self._ledger.checked["watches"] += len(expected)
        for number, (seen, event) in enumerate(zip(self.seen, expected, strict=False)):
            if seen != event and not (self._compacts and seen == event._replace(before=None)):
                self._ledger.broken("watches", f"{self.name} has seen {seen} as its event {number}; it was {event}")
        if len(self.seen) != len(expected):
            self._ledger.broken("watches", f"{self.name} has seen {len(self.seen)} events of {len(expected)}")

    def _leave(self) -> None:
        if (stream := self._stream) is not None:
            self._send(lambda _desk: stream.close())
            self._stream = None
        self.connect()

    def _open(self, connection: int, desk: WatchDesk) -> None:
        if connection != self._connection:
            return
        self._stream = stream = desk.hub.open(
            lambda responses: self._scheduler.after(self._latency_s, lambda: self._take(connection, responses))
        )
        self._request.start_revision = self.told + 1
        stream.create(self._request)
        stream.ask_progress()
        stream.ask()

    def _take(self, connection: int, responses: Sequence[bytes]) -> None:
        stream = self._stream
        if connection != self._connection or stream is None:
            return
        for encoded in responses:
            self._hear(WatchResponse.FromString(encoded))
        pause_s = self._rng.random() * self.stay_s / 2 if self._rng.random() < _SLOW_CHANCE else 0.0
        self._scheduler.after(pause_s, lambda: self._send(lambda _desk: stream.ask()))

    def _hear(self, response: WatchResponse) -> None:
        if response.created or self._ended:
            return
        if response.canceled:
            if response.compact_revision <= self.told + 1:
                self._ledger.broken("watches", f"{self.name} knew all up to {self.told}, and was ended: {response}")
            self.missed.append(range(self.told + 1, response.compact_revision))
            self.told, self._ended = response.compact_revision - 1, True
            return
        self._part += map(_seen, response.events)
        if response.fragment:
            return
        part, self._part = self._part, []
        revision = response.header.revision
        if revision < self.told or any(not self.told < event.revision <= revision for event in part):
            self._ledger.broken(
                "watches", f"{self.name} knew all up to {self.told}, and was told by {revision}: {part}"
            )
        self.told = revision
        self.seen += part

    def _send(self, act: Callable[[WatchDesk], None]) -> None:
        node = self._node
        self._scheduler.after(self._latency_s, lambda: self._visit(node, act))


def _seen(event: Event) -> Seen:
    value = None if event.type == Event.DELETE else event.kv.value
    before = event.prev_kv.value if event.HasField("prev_kv") else None
    return Seen(event.kv.mod_revision, event.kv.key, value, before)
