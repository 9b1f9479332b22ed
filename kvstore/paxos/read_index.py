"""The leader's part of a linearizable read: the read index (Raft thesis, §6.4).

A read must see every slot that any node had decided when the read arrived (the "Linearizable reads" invariant). The
leader ensures this in two steps:

1. It computes the *read index*, a slot number. Every slot that was decided before the read, in this leader's ballot or
   in a lower ballot, is below the index. The read must wait until all slots below the index are applied.
2. It confirms that no higher ballot had chosen a value when the read arrived. For that, a quorum must *vouch* for the
   leader's ballot: each node of the quorum states, after the read arrived, that it has promised no higher ballot.

The leader vouches for its own ballot. A follower that asks for the index can vouch in its request. Any other voter
vouches by answering a heartbeat that was sent after the read arrived.
"""

from collections.abc import Mapping
from math import inf

from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.effects import ReadReady
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.types import AcceptorId, ReadId, Slot, immutable


@immutable
class WaitingRead:
    """A read that no quorum has confirmed yet."""

    read_id: ReadId
    heartbeat_number: int  # the number of the first heartbeat whose replies can confirm the read
    index: Slot  # the read must see all slots below this one
    # A node that counts towards the read's quorum without answering a heartbeat. This is the follower that asked for
    # the read index, if it had promised no higher ballot. Otherwise it is the leader itself.
    voucher: AcceptorId


class PendingReads:
    """The reads that wait for confirmation at a leader. `waiting` lists them in order of arrival."""

    def __init__(self, phase_one: PhaseOne, configurations: ConfigurationSchedule) -> None:
        self._phase_one = phase_one
        self._configurations = configurations
        self._shared_end = Slot(0)
        self.waiting: list[WaitingRead] = []

    def on_votes_shared(self, end: Slot) -> None:
        """Note that a follower may decide the slots below `end` before the leader does. See `shared_votes`."""
        self._shared_end = max(self._shared_end, end)

    def add(self, read_id: ReadId, *, decided_end: Slot, latest_heartbeat: int, voucher: AcceptorId) -> None:
        """Queue a read for confirmation. A heartbeat sent before the read arrived cannot confirm it."""
        index = max(decided_end, self._shared_end)
        self.waiting.append(WaitingRead(read_id, latest_heartbeat + 1, index, voucher))

    def add_ballot_check(self, read_id: ReadId, *, latest_heartbeat: int) -> None:
        """Queue a read that need not see this leader's own proposals. See `Paxos.confirm_ballot`."""
        self.waiting.append(WaitingRead(read_id, latest_heartbeat + 1, Slot(0), self._phase_one.ballot.acceptor_id))

    def needs_heartbeat(self, latest_heartbeat: int) -> bool:
        """Return whether a read has arrived since the heartbeat with this number."""
        return bool(self.waiting) and self.waiting[-1].heartbeat_number > latest_heartbeat

    def take_confirmed(self, decided_end: Slot, acked: Mapping[AcceptorId, int]) -> list[ReadReady]:
        """Remove and return the reads that a quorum has confirmed.

        `acked` maps each follower to the number of the latest heartbeat that it has answered.
        """
        if not self._has_finished_recovery(decided_end):
            return []
        # The read index must cover the slots that were recovered in phase 1. It must also cover all slots of earlier
        # configurations, because the confirmation says nothing about their voters. Those voters may be outside the
        # quorum that confirms the read, and may have chosen values under another leader before the read arrived.
        index_min = max(self._phase_one.recovered_end, self._configurations.effective_from(decided_end))
        # Each read has a `voucher`, a node that counts towards the read's quorum without answering a heartbeat. The
        # number of the latest heartbeat that a quorum has answered therefore depends on the voucher. This dict caches
        # that number for each voucher.
        confirmed: dict[AcceptorId, float] = {}
        ready = []
        still_waiting = []
        for read in self.waiting:
            if read.voucher not in confirmed:
                confirmed[read.voucher] = self._latest_confirmed(acked, read.voucher, decided_end)
            is_confirmed = read.heartbeat_number <= confirmed[read.voucher]
            # The read's index may cover slots that the leader has not decided yet. That happens if the leader has sent
            # its votes in those slots to a follower, which may decide them first (see `shared_votes`). The read waits
            # until the leader has decided them too, for two reasons. First, one of the slots may hold a configuration,
            # whose new voters must also confirm the read. Second, if this leader fails, the next leader may find no
            # votes in those slots and leave them empty. A read that already had its index would be stuck until new
            # writes filled them.
            is_decided = read.index <= decided_end
            if is_confirmed and is_decided:
                ready.append(ReadReady(read.read_id, max(read.index, index_min)))
            else:
                still_waiting.append(read)
        self.waiting = still_waiting
        return ready

    def _has_finished_recovery(self, decided_end: Slot) -> bool:
        """Return whether this leader has decided every value that a lower ballot may have chosen.

        Deciding the slots recovered in phase 1 is not always enough. One of them may contain a configuration with new
        voters, and those voters may have chosen values in later slots. The leader finds such values only once a quorum
        of the new voters has promised too.
        """
        if decided_end < self._phase_one.recovered_end:
            return False
        return self._configurations.is_joint_quorum(decided_end, self._phase_one.promised_by)

    def _latest_confirmed(self, acked: Mapping[AcceptorId, int], voucher: AcceptorId, decided_end: Slot) -> float:
        """Return the number of the latest heartbeat that a quorum has answered.

        The leader and `voucher` count as having answered every heartbeat, because both are already known to have
        promised no higher ballot. `voucher` is the follower that vouched in its request, or else the leader itself.
        """
        leader = self._phase_one.ballot.acceptor_id
        return self._configurations.highest_reached_by_quorum(decided_end, {**acked, leader: inf, voucher: inf})
