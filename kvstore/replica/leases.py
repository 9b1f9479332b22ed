"""What a replica does about leases: it passes questions on to the leader; while it leads, it answers and keeps time.

This is where the timers, the questions and the answers meet the rest of a turn. What this node asks itself takes the
same way as what others ask.
"""

from collections.abc import Callable, Sequence
from math import inf

from kvproto.command_pb2 import ExpireLeases

from kvstore.mvcc import Store
from kvstore.paxos.effects import LeadershipChanged, Role
from kvstore.paxos.types import Ballot, NodeId
from kvstore.replica.applier import Applier
from kvstore.replica.lease_timers import LeaseTimers
from kvstore.replica.messages import LeaseTimes, LeaseTimesReply
from kvstore.replica.reads import Reads
from kvstore.replica.renewals import LeaseAnswers, LeaseQuestions
from kvstore.replica.steps import LeasesTold
from kvstore.replica.writes import Overloaded

__all__ = ["Leases"]


class Leases:
    """Questions about leases and their answers, and the leader's timers. ``send`` takes a message for another node."""

    def __init__(
        self,
        node_id: NodeId,
        store: Store,
        reads: Reads,
        questions: LeaseQuestions,
        send: Callable[[NodeId, LeaseTimes | LeaseTimesReply], None],
        *,
        applier: Applier,
        clock_drift_max: float,
    ) -> None:
        self._me = node_id
        self._store = store
        self._questions = questions
        self._send = send
        self._timers = LeaseTimers(clock_drift_max=clock_drift_max)
        self._applier = applier
        self._answers = LeaseAnswers(self._timers, reads, applier)
        self.leads = False
        """Whether the timers run: once the turn in which consensus says that this node leads has applied its slots."""

    # Questions

    def ask(self, lease_ids: Sequence[int], *, renew: bool) -> int:
        """LeasesTold will name the ticket. Raises Overloaded."""
        return self._questions.add(lease_ids, renew=renew)

    def forget(self, ticket: int) -> None:
        """The client gave up: LeasesTold will not name the ticket."""
        self._questions.forget(ticket)

    @property
    def any_waiting(self) -> bool:
        return self._questions.any_waiting

    def start(self, leader: NodeId, now: float) -> None:
        """All that waits goes to ``leader``, which may be this node."""
        for question in self._questions.ask(now):
            if leader == self._me:
                self.receive(leader, question)
            else:
                self._send(leader, question)

    def receive(self, sender: NodeId, message: LeaseTimes | LeaseTimesReply) -> None:
        if isinstance(message, LeaseTimesReply):
            self._questions.answered(message)
            return
        try:
            if self.leads:
                self._answers.take(sender, message)
                return
        except Overloaded:
            pass  # whoever asked asks again later
        self._reply(sender, LeaseTimesReply(message.request, {}))

    def retry(self, now: float, patience_s: float) -> None:
        """Questions that stayed unanswered for so long wait again."""
        self._questions.ask_again(now, patience_s)

    def next_retry(self, patience_s: float) -> float:
        return self._questions.next_retry(patience_s)

    # Leading

    def leadership_changed(self, change: LeadershipChanged, now: float) -> None:
        for asker, refusal in self._answers.refuse():
            self._reply(asker, refusal)
        self._questions.ask_again()
        self.leads = change.role is Role.LEADER
        if self.leads:
            self._timers.lead(change.ballot, self._store.leases(), now)
        else:
            self._timers.lost_leadership()

    def take_due(self, now: float) -> ExpireLeases | None:
        """What a leader that has a slot to fill must propose at once; None: nothing."""
        return self._timers.take_due(now, applied_end=self._store.applied_end)

    def next_due(self) -> float:
        """From when on ``take_due`` has something to do."""
        if self._applier.is_behind and not self._timers.needs_own_batch:
            return inf  # an expiry names the applied index, which does not cover grants in a partly applied slot
        return self._timers.next_deadline()

    # Out

    def applied(self, now: float) -> None:
        """A turn has applied something: the timers hear which leases were granted or ended."""
        round_, node_id = max(self._store.leadership, self._applier.newest_ballot)
        newest = Ballot(round_, NodeId(node_id))
        self._timers.applied(self._store.take_lease_changes(), newest=newest, now=now)

    def may_answer(self, read: int) -> bool:
        """This read is allowed. False where it was begun by a client, not for a question about leases."""
        return self._answers.allowed(read)

    def settle(self, now: float) -> list[LeasesTold]:
        """Answers what can be answered, here and to others."""
        for asker, reply in self._answers.answer(now):
            self._reply(asker, reply)
        return [LeasesTold(ticket, left_s) for ticket, left_s in self._questions.take_told()]

    def _reply(self, asker: NodeId, reply: LeaseTimesReply) -> None:
        if asker == self._me:
            self._questions.answered(reply)
        else:
            self._send(asker, reply)
