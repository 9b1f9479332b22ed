"""Pure Multi-Paxos: bytes are proposed, bytes are decided. Start reading in ``kvstore.paxos.core``.

Where the parts of "Paxos Made Simple" are:

- *Numbers and instances.* A proposal's number is a ``Ballot``; each ``Slot`` of the log is one instance of Paxos.
- *Phase 1* (§2.2), once for all slots (§3). ``Follower._stand`` takes a new ballot, ``Proposer.ask_for_promises`` sends
  it in a ``Prepare``. ``Follower.on_prepare`` answers with a ``Promise`` of what ``Acceptor.prepare`` and
  ``Acceptor.page`` say. ``PhaseOne.receive`` collects the promises, and which value has to be proposed in which slot.
- *Phase 2* (§2.2), for each slot. ``Proposer.propose`` sends an ``Accept``, ``Follower.on_accept`` answers with an
  ``Accepted`` once ``Acceptor.accept`` has voted, and ``Leadership.accepted`` counts the votes.
- *Majorities.* ``configurations.is_quorum`` counts one, of the voters of the configuration that governs the slot.
- *Learning* (§2.3). ``Proposer.decide_chosen`` is how the leader learns what is chosen, ``Learner.decide_below`` how
  the others do, and ``CatchUpState.ask`` how a replica finds out what it has missed.
- *The distinguished proposer* (§2.4). ``Election`` says when a node should try to become it.
- *Stable storage* (§2.5). ``Gate.send_when_durable`` keeps promises and votes back until they are on the disk.
- *Gaps* (§3). ``Leadership.inherited`` fills them with no-ops.
- *Reconfiguration* (§3). ``Configurations.decide`` lets a configuration govern α slots after its own.

The paper does not say how long to wait for an answer (``Waits``), how to read without taking a slot
(``Leadership.add_read``, ``LeaseGrants``), and what becomes of an acceptor that lost its disk (``Healing``).
"""

from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import (
    AcceptedValue,
    AcceptRecord,
    DurableState,
    EffectiveConfiguration,
    LearnRecord,
    PromiseRecord,
    Record,
    RecoveryDoneRecord,
    Write,
)
from kvstore.paxos.effects import Effects, LeadershipChanged, Role, Status
from kvstore.paxos.types import (
    ZERO_BALLOT,
    Ballot,
    Configuration,
    NodeId,
    Noop,
    NotLeader,
    PaxosConfig,
    PaxosError,
    Payload,
    ProposalId,
    ReadId,
    Slot,
    Value,
    WindowFull,
    WriteId,
)

__all__ = [
    "ZERO_BALLOT",
    "AcceptRecord",
    "AcceptedValue",
    "Ballot",
    "Configuration",
    "DurableState",
    "EffectiveConfiguration",
    "Effects",
    "LeadershipChanged",
    "LearnRecord",
    "NodeId",
    "Noop",
    "NotLeader",
    "Paxos",
    "PaxosConfig",
    "PaxosError",
    "Payload",
    "PromiseRecord",
    "ProposalId",
    "ReadId",
    "Record",
    "RecoveryDoneRecord",
    "Role",
    "Slot",
    "Status",
    "Value",
    "WindowFull",
    "Write",
    "WriteId",
]
