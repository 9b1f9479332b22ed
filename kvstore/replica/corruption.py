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

__all__ = ["CHECK_INTERVAL_SLOTS", "CorruptionCheck", "DigestTable", "corrupt_alarm_entry"]

CHECK_INTERVAL_SLOTS = 1000
_RETAINED_CHECKS_MAX = 8


class DigestTable:
    def __init__(self) -> None:
        self._local: dict[Slot, StateDigest] = {}
        self._remote: dict[Slot, dict[NodeId, StateDigest]] = {}

    def add_local(self, local: StateDigest) -> None:
        """What this replica tells the others, at a slot at which all do."""
        self._local[local.end] = local
        _evict_oldest(self._local)

    def add_remote(self, sender: NodeId, message: StateDigest) -> None:
        self._remote.setdefault(message.end, {})[sender] = message
        _evict_oldest(self._remote)

    def find_mismatch(self, voters: Collection[NodeId]) -> str | None:
        """Where a majority of ``voters`` has another state than this replica, in words; None: nowhere that it knows."""
        for end, local in self._local.items():
            others = [digest for digest in self._comparable_digests(local, voters) if digest != local.digest]
            for digest in others:
                if 2 * others.count(digest) > len(voters):
                    return f"at slot {end} its hash is {local.digest.hex()}, and {digest.hex()} with a majority"
        return None

    def find_majority_match(self, voters: Collection[NodeId], *, since: Slot) -> Slot | None:
        """The newest slot, from ``since`` on, at which more than half of ``voters``, this one included, are alike."""
        for end, local in sorted(self._local.items(), reverse=True):
            if end >= since and 2 * (1 + self._comparable_digests(local, voters).count(local.digest)) > len(voters):
                return end
        return None

    def find_split(self, voters: Collection[NodeId]) -> Slot | None:
        """A slot at which all ``voters`` have told their states, and no majority has the same."""
        for end, local in self._local.items():
            digests = [local.digest, *self._comparable_digests(local, voters)]
            if len(digests) == len(voters) and not any(2 * digests.count(digest) > len(voters) for digest in digests):
                return end
        return None

    def _comparable_digests(self, local: StateDigest, voters: Collection[NodeId]) -> list[bytes]:
        """What the other ``voters`` said of the same slot, as far as it can be compared with ``own``."""
        return [
            other.digest
            for sender, other in self._remote.get(local.end, {}).items()
            if sender in voters and (other.version, other.start_slot) == (local.version, local.start_slot)
        ]


def _evict_oldest(by_slot: dict[Slot, StateDigest] | dict[Slot, dict[NodeId, StateDigest]]) -> None:
    while len(by_slot) > _RETAINED_CHECKS_MAX:
        del by_slot[min(by_slot)]


_RECHECK_MIN_S = 1.0
_RECHECK_MAX_S = 60.0


def corrupt_alarm_entry(node_id: NodeId, *, deactivate: bool = False) -> Entry:
    """The entry that raises the alarm CORRUPT for a node, or ends it. Applied twice, it does nothing more."""
    action = AlarmRequest.DEACTIVATE if deactivate else AlarmRequest.ACTIVATE
    return Entry(alarm=AlarmRequest(action=action, memberID=node_id, alarm=CORRUPT))


class CorruptionCheck:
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
        self._node_id = node_id
        self._paxos = paxos
        self._store = store
        self._send = send
        self._write = write
        self._digests = DigestTable()
        self._alarm = AlarmMember(memberID=node_id, alarm=CORRUPT)
        self._alarm_slot = Slot(0)
        """Where the alarm was raised last: only what was equal there, or later, clears this replica."""
        self._split_at: Slot | None = None
        """At which slot this replica last found, and said, that nobody knows whose state is right."""
        self._cleared_at: Slot | None = None
        self._check_started = False
        """Whether all compare where the alarm was raised just now."""
        self._backoff_s = _RECHECK_MIN_S
        self.recheck_at = inf
        """When ``ask`` has something to do."""
        self.reload_alarms()

    def reload_alarms(self) -> None:
        """The store was opened, or went on to another node's state."""
        self._alarm_count = self._store.corrupt_activations
        self.recheck_at = -inf if self._has_alarm else inf

    def on_applied(self, end: Slot) -> None:
        """The state is that at ``end``. Raises ``StateDamaged`` where it differs from that of a majority."""
        alarm_count = self._store.corrupt_activations
        if alarm_count == self._alarm_count and end % CHECK_INTERVAL_SLOTS:
            return
        if alarm_count != self._alarm_count:
            self._alarm_count, self._alarm_slot, self._check_started = alarm_count, end, True
            if self.recheck_at == inf and self._has_alarm:
                self.recheck_at = -inf
        digest = StateDigest(end, self._store.state_hash, HASH_VERSION, Slot(self._store.hash_start_slot))
        self._digests.add_local(digest)
        for member in self._paxos.configurations()[0].configuration.members:
            if member != self._node_id:
                self._send(member, digest)
        self._evaluate()

    def receive(self, sender: NodeId, digest: StateDigest) -> None:
        """What another replica's state was. Raises ``StateDamaged`` where this one differs from a majority."""
        self._digests.add_remote(sender, digest)
        self._evaluate()

    def recheck(self, now: float) -> None:
        """Has all compare once more, as long as this replica is suspected."""
        if not self._has_alarm:
            self.recheck_at, self._backoff_s = inf, _RECHECK_MIN_S
            return
        if not self._check_started:
            self._write(corrupt_alarm_entry(self._node_id))
        self._check_started = False
        self.recheck_at = now + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, _RECHECK_MAX_S)

    @property
    def _has_alarm(self) -> bool:
        return self._alarm in self._store.alarms()

    def _evaluate(self) -> None:
        voters = self._paxos.configurations()[0].configuration.voters
        mismatch = self._digests.find_mismatch(voters)
        if mismatch is not None:
            raise StateCorrupt(mismatch)
        split_at = self._digests.find_split(voters)
        if split_at not in (None, self._split_at) and not self._has_alarm:
            self._split_at = split_at
            self._write(corrupt_alarm_entry(self._node_id))
        if self.recheck_at < inf:
            match_slot = self._digests.find_majority_match(voters, since=self._alarm_slot)
            if match_slot not in (None, self._cleared_at) and self._has_alarm:
                self._cleared_at = match_slot
                self._write(corrupt_alarm_entry(self._node_id, deactivate=True))
