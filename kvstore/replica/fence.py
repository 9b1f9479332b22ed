"""What is left of a replica whose state must not be used any more.

It applies nothing and answers nobody. Consensus needs no state, so it goes on promising and voting, and leads until
somebody else does: the cluster misses nobody before the process ends. What it still has to say is the alarm CORRUPT,
so that all know why this node is away.
"""

from collections.abc import Iterator

from kvstore.mvcc.commands import decode_batch
from kvstore.mvcc.errors import StateDamaged
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Application, NodeId
from kvstore.replica.comparison import corrupt
from kvstore.replica.departures import Departures
from kvstore.replica.proposals import Proposals
from kvstore.replica.steps import Fenced, LeadershipStep, Step
from kvstore.replica.turn import Turn
from kvstore.replica.writes import Writes

__all__ = ["Fence"]


class Fence:
    """``why`` the state must not be used; None as long as it may."""

    def __init__(self, node_id: NodeId, writes: Writes, proposals: Proposals, departures: Departures) -> None:
        self._writes = writes
        self._proposals = proposals
        self._departures = departures
        self._alarm = corrupt(node_id)
        self._is_told = False
        self._is_known = False
        self.why: StateDamaged | None = None

    def put_up(self, why: StateDamaged) -> None:
        """From now on the state is not used, because of ``why``. If that is so already, nothing changes."""
        if self.why is None:
            self.why = why
            self._writes.propose(self._alarm)

    @property
    def is_due(self) -> bool:
        """Whether ``end_turn`` has something to say though nothing comes in."""
        return not self._is_told

    def end_turn(self, turn: Turn, now: float) -> Iterator[Step]:
        """Ends a turn without applying anything or answering anybody. The steps tell the node why."""
        assert self.why is not None, "the state may be used"
        decided = turn.take_decided()
        self._proposals.end_decided(decided)
        if not self._is_told:
            self._is_told = True
            yield Fenced(self.why, is_known=False)
        if not self._is_known and any(map(self._has_alarm, decided)):
            self._is_known = True
            yield Fenced(self.why, is_known=True)
        leadership = turn.take_leadership()
        if leadership is not None:
            self._proposals.send_again()
            self._departures.leadership_changed(now)
            yield LeadershipStep(leadership)
        self._proposals.end_lost(turn.lost)

    def _has_alarm(self, decided: DecidedValue) -> bool:
        if not isinstance(decided.value, Application):
            return False
        return any(entry.alarm == self._alarm.alarm for entry in decode_batch(decided.value.data).entries)
