"""The leader's part of a linearizable read: the read index (Raft thesis, §6.4).

A read must see every slot that any node had decided when it arrived (the "Linearizable reads" invariant). The leader
notes how far its own ballot may have got by then: that is the *read index*. It then confirms that no higher ballot can
have chosen anything, by hearing from a quorum that has promised none.

A node *vouches* for the ballot by saying so after the read arrived. The leader vouches for itself, a follower that
asks for the index can do so in its request, and any other voter does by answering a heartbeat sent after the read.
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
    heartbeat_number: int  # of the first heartbeat that can confirm the read
    index: Slot  # the read must see all slots below this one
    voucher: AcceptorId  # has already vouched for this ballot since the read arrived


class PendingReads:
    """The reads that wait at a leader, in `waiting`, in order of arrival."""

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
        """Remove and return the confirmed reads. `acked` has the latest heartbeat that each follower has answered."""
        if not self._has_finished_recovery(decided_end):
            return []
        # The voters of a retired configuration are not asked to confirm the read, yet they may have chosen values
        # under another leader before the read arrived. The read index must therefore cover all their slots.
        index_min = max(self._phase_one.recovered_end, self._configurations.effective_from(decided_end))
        confirmed: dict[AcceptorId, float] = {}  # by voucher: the latest heartbeat that a quorum has answered
        ready = []
        still_waiting = []
        for read in self.waiting:
            if read.voucher not in confirmed:
                confirmed[read.voucher] = self._latest_confirmed(acked, read.voucher, decided_end)
            is_confirmed = read.heartbeat_number <= confirmed[read.voucher]
            # The index may cover undecided slots whose votes the leader has shared. Wait until they are decided,
            # because they may change the voters, or never be filled.
            is_decided = read.index <= decided_end
            if is_confirmed and is_decided:
                ready.append(ReadReady(read.read_id, max(read.index, index_min)))
            else:
                still_waiting.append(read)
        self.waiting = still_waiting
        return ready

    def _has_finished_recovery(self, decided_end: Slot) -> bool:
        """Return whether this leader has decided every value that a lower ballot may have chosen.

        The slots recovered in phase 1 may contain a configuration with new voters. Those may have chosen values in
        later slots, which no promise has reported until a quorum of the new voters has promised too.
        """
        if decided_end < self._phase_one.recovered_end:
            return False
        return self._configurations.is_joint_quorum(decided_end, self._phase_one.promised_by)

    def _latest_confirmed(self, acked: Mapping[AcceptorId, int], voucher: AcceptorId, decided_end: Slot) -> float:
        """Return the latest heartbeat that a quorum has answered, if the leader and `voucher` need not answer."""
        leader = self._phase_one.ballot.acceptor_id
        return self._configurations.highest_reached_by_quorum(decided_end, {**acked, leader: inf, voucher: inf})
