"""Six rules on which the safety of Paxos depends, and a way to switch off each of them.

The core itself has no such switches, so switching off a rule temporarily replaces one method or property of the core.
"""

import enum
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final

from kvstore.paxos import Accept, AcceptorId, Ballot, Configuration, Promise, Slot
from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.effects import Outbox
from kvstore.paxos.learner import Learner
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.types import ZERO_BALLOT


class Rule(enum.StrEnum):
    """A rule that the user can switch off. The values of the members appear in the playground's URLs."""

    MAJORITY = "majority"
    ADOPT = "adopt"
    PROMISES = "promises"
    SYNC = "sync"
    SKIP = "skip"
    MATCH = "match"


_on_accept: Final = Acceptor.on_accept
_receive_promise: Final = PhaseOne.receive
_on_promise: Final = Proposer.on_promise
_decide_below: Final = Learner.decide_below


def _accept_any_ballot(self: Acceptor, sender: AcceptorId, message: Accept, *args: Any, **kwargs: Any) -> bool:
    promised, self.promised = self.promised, min(self.promised, message.ballot)
    try:
        # Vote for the value, but return False if the ballot is outdated. True would make the node follow the outdated
        # leader, and the core would treat that as a bug.
        return _on_accept(self, sender, message, *args, **kwargs) and message.ballot >= promised
    finally:
        self.promised = max(self.promised, promised)


def _ignore_reported_votes(self: PhaseOne, sender: AcceptorId, promise: Promise) -> bool:
    return _receive_promise(self, sender, replace(promise, accepted=()))


def _ignore_decided_slots(self: Proposer, sender: AcceptorId, promise: Promise, now: float) -> None:
    _on_promise(self, sender, replace(promise, decided_end=Slot(0)), now)


def _decide_votes_of_any_ballot(self: Learner, end: Slot, **_leaders: Ballot) -> None:
    _decide_below(self, end, ballot=ZERO_BALLOT)


_OVERRIDES: Final[dict[Rule, tuple[type, str, object]]] = {
    Rule.MAJORITY: (Configuration, "quorum_size", property(lambda self: max(1, len(self.voters) // 2))),
    Rule.ADOPT: (PhaseOne, "receive", _ignore_reported_votes),
    Rule.PROMISES: (Acceptor, "on_accept", _accept_any_ballot),
    Rule.SYNC: (Outbox, "send_when_durable", Outbox.send),
    Rule.SKIP: (Proposer, "on_promise", _ignore_decided_slots),
    Rule.MATCH: (Learner, "decide_below", _decide_votes_of_any_ballot),
}


@contextmanager
def switched_off(rules: Iterable[Rule]) -> Iterator[None]:
    """Make every `Paxos` object in this process ignore `rules` until the block ends."""
    with ExitStack() as restore:
        for rule in rules:
            owner, name, override = _OVERRIDES[rule]
            restore.callback(setattr, owner, name, vars(owner)[name])
            setattr(owner, name, override)
        yield
