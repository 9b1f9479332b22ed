"""What the handlers need of the replica behind them.

The node implements it in the server, a single in-memory replica in the tests. All of it is used on the event loop that
owns the store, between turns: what ``store`` answers is what was applied, committed or not.
"""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import Leader

from kvstore.api.errors import ApiError
from kvstore.state import Result, Store

SessionSink = Callable[[Sequence[tuple[int, Result]]], None]
"""Is called with the answers to a session's requests, as (sequence, result), once for all answers of a turn.

It must not raise or wait.
"""


class HeaderFields(NamedTuple):
    """The node's share of a response header; the state machine fills in the revision."""

    cluster_id: int
    member_id: int
    raft_term: int
    """The round of the durably promised ballot: it never falls."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """``leader`` is None while none is known; the store tells the rest."""

    leader: int | None
    decided_end: int
    is_learner: bool
    election_grace_s: float = 0.0
    """Without a leader: for how many more seconds that still counts as an ordinary election."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfiguredMember:
    """``peer_address`` is ``host:port``."""

    node_id: int
    peer_address: str
    is_learner: bool = False


class SnapshotData(Protocol):
    """A whole SQLite file that holds the replica's state as of one commit."""

    @property
    def size_bytes(self) -> int: ...

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Its bytes in order, in chunks of at most 256 KiB. Each iteration begins with the first byte."""
        ...


class StateBackend(Protocol):
    """A node's state, and what the headers of its responses say of the node."""

    @property
    def store(self) -> Store:
        """The local replica's state."""
        ...

    def header_fields(self) -> HeaderFields:
        """What the header of a response says of this node, as of now."""
        ...


class Backend(StateBackend, Protocol):
    """What the handlers of clients' requests can ask of the node."""

    async def write(self, entry: Entry) -> Message:
        """The reply, once the entry was applied here: PutResponse, DeleteRangeResponse or TxnResponse.

        The reply is the caller's to change. Raises ApiError, for what the state machine refused as well; waits without
        a limit otherwise. Cancelled, it gives up waiting: the fate of the entry is then unknown.
        """
        ...

    async def write_put_batch(self, entry: Entry) -> Sequence[int | ApiError]:
        """The same for an entry with a run of puts: the revision of each, or why it was refused."""
        ...

    async def read_barrier(self) -> None:
        """Returns once ``store`` may answer a linearizable read that began with this call (L7). Raises ApiError."""
        ...

    async def keep_alive(self, lease_ids: Sequence[int]) -> Mapping[int, int]:
        """Renews leases, on whatever node. Returns the TTL of each in seconds; −1: there is no such lease.

        Each lasts for its TTL at least, counted from this call. Raises ApiError; waits without a limit otherwise.
        """
        ...

    async def time_to_live(self, lease_id: int) -> int:
        """How many whole seconds the lease has left; −1: there is no such lease.

        Raises ApiError; waits without a limit otherwise.
        """
        ...

    async def open_session(self, token_hash: bytes) -> int:
        """A new exactly-once session. Raises ApiError; waits without a limit otherwise."""
        ...

    def attach(self, session: int, sink: SessionSink) -> None:
        """From now on ``sink`` gets the answers to what is submitted in this session, instead of any other sink."""
        ...

    def detach(self, session: int, sink: SessionSink) -> None:
        """From now on ``sink`` gets no answers. If another one has taken its place, nothing changes."""
        ...

    async def submit(self, session: int, entries: Sequence[Entry]) -> None:
        """Requests of an attached session. Waits while the replica has too much to do."""
        ...

    def withdraw(self, session: int, sequence: int) -> bool:
        """Gives a submitted request up. True where it certainly was not proposed here, and never will be."""
        ...

    def leader(self) -> Leader:
        """Who leads, as far as this node knows, and where its clients connect, as far as that was published."""
        ...

    def watch_leadership(self, callback: Callable[[], None]) -> Callable[[], None]:
        """``changed`` is called whenever ``leader`` may have changed, until the returned function is."""
        ...

    def watch_applied(self, callback: Callable[[], None]) -> Callable[[], None]:
        """``changed`` is called after each turn that applied something, until the returned function is.

        Before anyone is answered, and before anything is compacted for good. Must not wait.
        """
        ...

    async def move_leader(self, target: int) -> None:
        """This node, which leads, asks another voter to. Returns when that one does. Raises ApiError."""
        ...

    def status(self) -> NodeStatus:
        """What this node knows of the cluster at the moment."""
        ...

    def configuration(self) -> Sequence[ConfiguredMember]:
        """The members of the newest configuration that was decided, by node id."""
        ...

    def snapshot(self) -> AbstractAsyncContextManager[SnapshotData]:
        """A copy of the local state, of a moment after this call; others write on meanwhile. Raises ApiError.

        It takes as much room on the disk as the state until the block ends.
        """
        ...
