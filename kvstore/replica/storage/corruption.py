"""Corruption check: replicas compare their state hashes (digests) at the same slots.

Equal logs produce equal states, so a replica whose hash differs from the hash of a majority of voters is corrupt and
must stop serving. If all voters report and no hash has a majority, each voter raises its CORRUPT alarm.

A check runs every `CHECK_INTERVAL_SLOTS` slots, and at every slot that activates a CORRUPT alarm.

An alarm can be outdated: an operator may have repaired its cause, or the replica may have replaced its corrupt state
before the alarm's activation was decided. A replica that has an alarm therefore proposes the activation again, only to
trigger a check. If its hash then matches the majority's hash, it clears the alarm.
"""

from collections.abc import Callable, Collection
from math import inf
from typing import Any

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmMember, AlarmRequest

from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.types import AcceptorId, Slot, node_id_of
from kvstore.replica.messages import StateDigest
from kvstore.state.auth.access_control import INTERNAL_PRINCIPAL
from kvstore.state.errors import StateCorrupt
from kvstore.state.reader import StoreReader

CHECK_INTERVAL_SLOTS = 1000
_RETAINED_CHECKS_MAX = 8  # the hashes of older checks are forgotten
# The bounds of the backoff between checks while this node's alarm is active.
_RECHECK_MIN_S = 1.0
_RECHECK_MAX_S = 60.0


class DigestTable:
    """The state hashes of the most recent checks, by slot. Only the hashes of voters count toward a majority."""

    def __init__(self, acceptor_id: AcceptorId) -> None:
        self._acceptor_id = acceptor_id
        self._local: dict[Slot, tuple[StateDigest, Collection[AcceptorId]]] = {}  # the local hash, and the voters
        self._remote: dict[Slot, dict[AcceptorId, StateDigest]] = {}  # the peers' hashes, by sender

    def add_local(self, local: StateDigest, voters: Collection[AcceptorId]) -> None:
        """Record this replica's hash, and the voters at its slot."""
        self._local[local.end] = (local, voters)
        _evict_oldest(self._local)

    def add_remote(self, sender: AcceptorId, message: StateDigest) -> None:
        """Record a peer's hash."""
        self._remote.setdefault(message.end, {})[sender] = message
        _evict_oldest(self._remote)

    def find_mismatch(self) -> str | None:
        """Return an error message if a majority of voters shares a hash that differs from the local one."""
        for end, (local, voters) in self._local.items():
            majority = self._majority(local, voters)
            if majority is not None and majority != local.digest:
                return f"state hash mismatch at slot {end}: local {local.digest.hex()}, majority {majority.hex()}"
        return None

    def find_slot_matching_majority(self, *, since: Slot) -> Slot | None:
        """Return the newest slot, not below `since`, at which a majority of voters shares the local hash."""
        for end, (local, voters) in sorted(self._local.items(), reverse=True):
            if end >= since and self._majority(local, voters) == local.digest:
                return end
        return None

    def find_split(self) -> Slot | None:
        """Return a slot for which all voters have reported and no hash has a majority."""
        for end, (local, voters) in self._local.items():
            have_all_reported = len(self._digests_of_voters(local, voters)) == len(voters)
            if have_all_reported and self._majority(local, voters) is None:
                return end
        return None

    def _majority(self, local: StateDigest, voters: Collection[AcceptorId]) -> bytes | None:
        """Return the hash that a majority of `voters` reported for the slot of `local`, or None if there is none."""
        digests = self._digests_of_voters(local, voters)
        for digest in digests:
            if 2 * digests.count(digest) > len(voters):
                return digest
        return None

    def _digests_of_voters(self, local: StateDigest, voters: Collection[AcceptorId]) -> list[bytes]:
        """Return the hashes that voters, possibly including this node, have reported for the slot of `local`."""
        by_sender = self._remote.get(local.end, {}) | {self._acceptor_id: local}
        return [message.digest for sender, message in by_sender.items() if sender in voters]


def _evict_oldest(by_slot: dict[Slot, Any]) -> None:
    while len(by_slot) > _RETAINED_CHECKS_MAX:
        del by_slot[min(by_slot)]


def corrupt_alarm_entry(acceptor_id: AcceptorId, *, deactivate: bool = False) -> Entry:
    """Return the idempotent entry that activates or deactivates a node's CORRUPT alarm."""
    # `INTERNAL_PRINCIPAL` marks the entry as the node's own request, which passes every permission check.
    action = AlarmRequest.DEACTIVATE if deactivate else AlarmRequest.ACTIVATE
    return Entry(
        principal=INTERNAL_PRINCIPAL,
        alarm=AlarmRequest(action=action, memberID=node_id_of(acceptor_id), alarm=CORRUPT),
    )


class CorruptionCheck:
    """Exchanges state hashes with peers through `send`, and proposes changes of the CORRUPT alarm through `write`."""

    def __init__(
        self,
        acceptor_id: AcceptorId,
        store: StoreReader,
        *,
        send: Callable[[AcceptorId, StateDigest], None],
        write: Callable[[Entry], None],
    ) -> None:
        self._acceptor_id = acceptor_id
        self._store = store
        self._send = send
        self._write = write
        self._digests = DigestTable(acceptor_id)
        self._alarm = AlarmMember(memberID=node_id_of(acceptor_id), alarm=CORRUPT)
        # Each activation of a CORRUPT alarm triggers a comparison of hashes. This is the slot of the latest such
        # comparison. To clear its alarm, this node needs a hash that matches the majority's at this slot or a later
        # slot.
        self._alarm_slot = Slot(0)
        # The slot of the last check that raised the alarm because no hash had a majority.
        self._last_split_slot: Slot | None = None
        self._last_cleared_slot: Slot | None = None  # the slot of the last check that cleared the alarm
        self._check_started = False  # whether a CORRUPT alarm has triggered a check since the last `recheck`
        self._backoff_s = _RECHECK_MIN_S
        self.recheck_at = inf  # when `recheck` is due: `inf` means never, and `-inf` immediately
        self.reload_alarms()

    def reload_alarms(self) -> None:
        """Read the alarm state after the store was opened or a snapshot was installed."""
        self._activations_seen = self._store.alarms.corrupt_activation_count
        self.recheck_at = -inf if self._has_alarm else inf

    def on_applied(self, end: Slot, configurations: ConfigurationSchedule) -> None:
        """Broadcast the state hash if a check is due now that the slots below `end` are applied.

        Raises:
            StateCorrupt: If the local hash differs from the majority's.
        """
        activations = self._store.alarms.corrupt_activation_count
        has_new_activation = activations != self._activations_seen
        is_periodic_check = end % CHECK_INTERVAL_SLOTS == 0
        if not has_new_activation and not is_periodic_check:
            return

        if has_new_activation:
            self._activations_seen = activations
            self._alarm_slot = end
            self._check_started = True
            if self.recheck_at == inf and self._has_alarm:
                self.recheck_at = -inf

        digest = StateDigest(end, self._store.state_hash)
        self._digests.add_local(digest, configurations.at(end).voters)
        # Send to the current members, including those of any configuration that is about to take effect.
        for member in configurations.members_of_undecided_slots(end):
            if member != self._acceptor_id:
                self._send(member, digest)
        self._evaluate()

    def receive(self, sender: AcceptorId, digest: StateDigest) -> None:
        """Record a peer's hash. Raises `StateCorrupt` if the local hash differs from the majority's."""
        self._digests.add_remote(sender, digest)
        self._evaluate()

    def recheck(self, now: float) -> None:
        """If this node's CORRUPT alarm is still active, have the replicas compare their state hashes again.

        Call this at `recheck_at`. To trigger the comparison, this proposes the alarm's activation again, unless an
        activation has already triggered a comparison since the previous call. The interval between the calls doubles
        each time, up to a limit.
        """
        if not self._has_alarm:
            self.recheck_at = inf
            self._backoff_s = _RECHECK_MIN_S
            return
        if not self._check_started:
            self._write(corrupt_alarm_entry(self._acceptor_id))
        self._check_started = False
        self.recheck_at = now + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, _RECHECK_MAX_S)

    @property
    def _has_alarm(self) -> bool:
        return self._alarm in self._store.alarms.all()

    def _evaluate(self) -> None:
        """Act on the hashes collected so far.

        Raise `StateCorrupt` if a majority disagrees with this node. Activate this node's alarm if no hash has a
        majority, and clear the alarm if a majority agrees with this node.
        """
        mismatch = self._digests.find_mismatch()
        if mismatch is not None:
            raise StateCorrupt(mismatch)

        split_slot = self._digests.find_split()
        if split_slot not in (None, self._last_split_slot) and not self._has_alarm:
            self._last_split_slot = split_slot
            self._write(corrupt_alarm_entry(self._acceptor_id))

        if self.recheck_at < inf:  # A recheck is scheduled, so this node may have an alarm to clear.
            match_slot = self._digests.find_slot_matching_majority(since=self._alarm_slot)
            if match_slot not in (None, self._last_cleared_slot) and self._has_alarm:
                self._last_cleared_slot = match_slot
                self._write(corrupt_alarm_entry(self._acceptor_id, deactivate=True))
