"""Whether this replica's state is that of the others: now and then each tells its hash, at the same slot.

Equal slots give equal states (L8). Where a majority of the voters has another hash than this replica, something here
went wrong (memory, a disk, a bug), and it must not answer anybody any more. Where all have told theirs and none has a
majority, nobody knows who is right.

Hashes of another version, or that began at another slot, say nothing of this one: so it is while a cluster is upgraded
node by node, and from then on until all hashes begin anew (``kvstore.state.state_hash``).

What follows when replicas compare their states: one that differs from a majority finds out, and is cleared later.

They compare every thousand slots, and wherever the alarm CORRUPT is raised, again or for the first time. So whoever has
that alarm only needs to raise it once more to hear what the others have: where a majority of the voters has the same
state, it takes the alarm away itself. That covers an alarm which came late, and replicas that an operator made alike.
"""

from collections.abc import Callable, Collection
from math import inf

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmMember, AlarmRequest

from kvstore.paxos.core import Paxos
from kvstore.paxos.types import NodeId, Slot
from kvstore.replica.messages import StateDigest
from kvstore.state.errors import StateCorrupt
from kvstore.state.state_hash import HASH_VERSION
from kvstore.state.store import Store

__all__ = ["COMPARED_EVERY_SLOTS", "Agreement", "Comparison", "corrupt"]

COMPARED_EVERY_SLOTS = 1000
_KEPT_MAX = 8


class Agreement:
    def __init__(self) -> None:
        self._own: dict[Slot, StateDigest] = {}
        self._heard: dict[Slot, dict[NodeId, StateDigest]] = {}

    def applied(self, own: StateDigest) -> None:
        """What this replica tells the others, at a slot at which all do."""
        self._own[own.end] = own
        _forget_oldest(self._own)

    def hear(self, sender: NodeId, message: StateDigest) -> None:
        self._heard.setdefault(message.end, {})[sender] = message
        _forget_oldest(self._heard)

    def disagreement(self, voters: Collection[NodeId]) -> str | None:
        """Where a majority of ``voters`` has another state than this replica, in words; None: nowhere that it knows."""
        for end, own in self._own.items():
            others = [digest for digest in self._told(own, voters) if digest != own.digest]
            for digest in others:
                if 2 * others.count(digest) > len(voters):
                    return f"at slot {end} its hash is {own.digest.hex()}, and {digest.hex()} with a majority"
        return None

    def agreed(self, voters: Collection[NodeId], *, since: Slot) -> Slot | None:
        """The newest slot, from ``since`` on, at which more than half of ``voters``, this one included, are alike."""
        for end, own in sorted(self._own.items(), reverse=True):
            if end >= since and 2 * (1 + self._told(own, voters).count(own.digest)) > len(voters):
                return end
        return None

    def split(self, voters: Collection[NodeId]) -> Slot | None:
        """A slot at which all ``voters`` have told their states, and no majority has the same."""
        for end, own in self._own.items():
            told = [own.digest, *self._told(own, voters)]
            if len(told) == len(voters) and not any(2 * told.count(digest) > len(voters) for digest in told):
                return end
        return None

    def _told(self, own: StateDigest, voters: Collection[NodeId]) -> list[bytes]:
        """What the other ``voters`` said of the same slot, as far as it can be compared with ``own``."""
        return [
            other.digest
            for sender, other in self._heard.get(own.end, {}).items()
            if sender in voters and (other.version, other.begun_at) == (own.version, own.begun_at)
        ]


def _forget_oldest(by_slot: dict[Slot, StateDigest] | dict[Slot, dict[NodeId, StateDigest]]) -> None:
    while len(by_slot) > _KEPT_MAX:
        del by_slot[min(by_slot)]


_ASK_AGAIN_S = 1.0
_ASK_AGAIN_MAX_S = 60.0


def corrupt(node_id: NodeId, *, ended: bool = False) -> Entry:
    """The entry that raises the alarm CORRUPT for a node, or ends it. Applied twice, it does nothing more."""
    action = AlarmRequest.DEACTIVATE if ended else AlarmRequest.ACTIVATE
    return Entry(alarm=AlarmRequest(action=action, memberID=node_id, alarm=CORRUPT))


class Comparison:
    """``send`` takes a message for another node, ``write`` what this one has to say to the whole cluster."""

    def __init__(
        self,
        node_id: NodeId,
        paxos: Paxos,
        store: Store,
        *,
        send: Callable[[NodeId, StateDigest], None],
        write: Callable[[Entry], None],
    ) -> None:
        self._me = node_id
        self._paxos = paxos
        self._store = store
        self._send = send
        self._write = write
        self._agreement = Agreement()
        self._alarm = AlarmMember(memberID=node_id, alarm=CORRUPT)
        self._since = Slot(0)
        """Where the alarm was raised last: only what was equal there, or later, clears this replica."""
        self._split_at: Slot | None = None
        """At which slot this replica last found, and said, that nobody knows whose state is right."""
        self._cleared_at: Slot | None = None
        self._is_asked = False
        """Whether all compare where the alarm was raised just now."""
        self._pause_s = _ASK_AGAIN_S
        self.ask_at = inf
        """When ``ask`` has something to do."""
        self.opened()

    def opened(self) -> None:
        """The store was opened, or went on to another node's state."""
        self._told = self._store.corrupt_activations
        self.ask_at = -inf if self._is_suspected else inf

    def applied(self, end: Slot) -> None:
        """The state is that at ``end``. Raises ``StateDamaged`` where it differs from that of a majority."""
        raised = self._store.corrupt_activations
        if raised == self._told and end % COMPARED_EVERY_SLOTS:
            return
        if raised != self._told:
            self._told, self._since, self._is_asked = raised, end, True
            if self.ask_at == inf and self._is_suspected:
                self.ask_at = -inf
        digest = StateDigest(end, self._store.state_hash, HASH_VERSION, Slot(self._store.hash_start_slot))
        self._agreement.applied(digest)
        for member in self._paxos.configurations()[0].configuration.members:
            if member != self._me:
                self._send(member, digest)
        self._conclude()

    def hear(self, sender: NodeId, digest: StateDigest) -> None:
        """What another replica's state was. Raises ``StateDamaged`` where this one differs from a majority."""
        self._agreement.hear(sender, digest)
        self._conclude()

    def ask(self, now: float) -> None:
        """Has all compare once more, as long as this replica is suspected."""
        if not self._is_suspected:
            self.ask_at, self._pause_s = inf, _ASK_AGAIN_S
            return
        if not self._is_asked:
            self._write(corrupt(self._me))
        self._is_asked = False
        self.ask_at = now + self._pause_s
        self._pause_s = min(2 * self._pause_s, _ASK_AGAIN_MAX_S)

    @property
    def _is_suspected(self) -> bool:
        return self._alarm in self._store.alarms()

    def _conclude(self) -> None:
        voters = self._paxos.configurations()[0].configuration.voters
        found = self._agreement.disagreement(voters)
        if found is not None:
            raise StateCorrupt(found)
        split_at = self._agreement.split(voters)
        if split_at not in (None, self._split_at) and not self._is_suspected:
            self._split_at = split_at
            self._write(corrupt(self._me))
        if self.ask_at < inf:
            agreed_at = self._agreement.agreed(voters, since=self._since)
            if agreed_at not in (None, self._cleared_at) and self._is_suspected:
                self._cleared_at = agreed_at
                self._write(corrupt(self._me, ended=True))
