"""The bounds within which the search tries everything.

In every scope, messages are lost, reordered and repeated at will, and each write is synced at any time or never. A
scope lists what else may happen. Clocks stand still unless it lists a `Timeout`.

Repetition has two limits, without which no scope would be finite. One is `Scope.rewrites_max`. The other is that no
queue in a node holds the same item twice: each copy of a request queues another copy of the reply until the next sync,
although the network can repeat that reply anyway.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from kvstore.paxos import AcceptorId, AcceptRecord, CatchUp, Heartbeat, HeartbeatReply, Nack
from playground.driver import (
    NODES,
    Campaign,
    Crash,
    Deliver,
    HandOver,
    Node,
    Propose,
    Read,
    Reconfigure,
    Step,
    Timeout,
    Truncate,
)

A, B, C = NODES
BETWEEN_A_AND_B: Final = ((A, B), (B, A))


@dataclass(frozen=True, slots=True)
class Scope:
    """A finite set of runs.

    Attributes:
        inputs: What may happen, each at most once and at any time. An input is a choice of one of its steps.
        lost: Types of messages that never arrive.
        cut: The (sender, receiver) pairs whose messages never arrive.
        blocks_on_writes: Whether a node with a pending write can only sync or crash.
        rewrites_max: How many votes a node may write that it has written before. An acceptor logs each copy of an
            Accept for a value that it knows to be chosen, so without a bound its log could grow for ever.
        settings: Keyword arguments of `Node`.
    """

    name: str
    description: str
    inputs: tuple[tuple[Step, ...], ...]
    lost: tuple[type, ...] = ()
    cut: tuple[tuple[AcceptorId, AcceptorId], ...] = ()
    blocks_on_writes: bool = False
    rewrites_max: int = 0
    settings: Mapping[str, object] = field(default_factory=dict)

    def loses(self, delivery: Deliver) -> bool:
        """Return whether a message never arrives."""
        return isinstance(delivery.message, self.lost) or (delivery.sender, delivery.node) in self.cut

    def is_blocked(self, node: Node) -> bool:
        """Return whether `node` can only sync or crash."""
        return self.blocks_on_writes and bool(node.pending_writes)

    def allows(self, node: Node) -> bool:
        """Return whether `node` is within `rewrites_max`."""
        records = node.log + [record for write in node.pending_writes for record in write.records]
        votes = [record for record in records if isinstance(record, AcceptRecord)]
        return len(votes) - len(set(votes)) <= self.rewrites_max


def each(*steps: Step) -> tuple[tuple[Step, ...], ...]:
    """Return one input for each step."""
    return tuple((step,) for step in steps)


def crash_of(*nodes: int) -> tuple[tuple[Step, ...], ...]:
    """Return one input: a crash of any one of `nodes`, whose state machine may lose any of its slots."""
    return (tuple(Crash(node, applied_end) for node in nodes for applied_end in range(4)),)


_X, _Y, _Z = Propose(A, b"x"), Propose(B, b"y"), Propose(A, b"z")
_X_FOR_C, _Y_FOR_C = Propose(A, b"x", awaited_by=(C,)), Propose(B, b"y", awaited_by=(C,))
_RIVALS: Final = each(Campaign(A), Campaign(B))
_ALL_BUT_THE_TWO_PHASES: Final = (Heartbeat, HeartbeatReply, CatchUp)
_CHANGES_AT_NEXT_SLOT: Final = {"reconfig_delay_slots": 1, "inflight_slots_max": 1, "syncs_at_once": True}

# The number of states grows fastest with the number of peers that a leader hears from. Most scopes therefore cut the
# link between nodes 1 and 2. Their quorums then meet in node 3 alone, and neither hears directly of the other's ballot.
COMPLETE_SCOPES: Final = (
    Scope(
        "deposed-reader",
        "Node 1 serves a read of its own and one of node 3, while node 2 takes over and writes.",
        _RIVALS + each(_Y, Read(A, leader=A), Read(C, leader=A)),
        cut=BETWEEN_A_AND_B,
    ),
    Scope(
        "two-values",
        "Nodes 1 and 2 each campaign and propose a value.",
        _RIVALS + each(_X, _Y),
        lost=(HeartbeatReply,),
        cut=BETWEEN_A_AND_B,
    ),
    Scope(
        "shared-vote-read",
        "Node 1 shares its vote with node 3, and serves a read.",
        each(Campaign(A), _X_FOR_C, Read(A, leader=A)),
        cut=BETWEEN_A_AND_B,
    ),
    Scope(
        "new-reader",
        "Node 2 takes over from node 1, which has written, and serves a read of node 3.",
        _RIVALS + each(_X_FOR_C, Read(C, leader=B)),
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
    ),
    Scope(
        "shared-votes",
        "Nodes 1 and 2 each campaign, propose a value and share their vote with node 3.",
        _RIVALS + each(_X_FOR_C, _Y_FOR_C),
        lost=(HeartbeatReply,),
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
    ),
    Scope(
        "restart",
        "Node 1 campaigns twice, proposes two values and crashes.",
        each(Campaign(A), Campaign(A), _X, _Z) + crash_of(A),
        lost=_ALL_BUT_THE_TWO_PHASES,
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
    ),
    Scope(
        "pipeline",
        "Node 1 has two slots in flight.",
        each(Campaign(A), _X, _Z),
        lost=(HeartbeatReply,),
        cut=BETWEEN_A_AND_B,
    ),
    Scope(
        "pages",
        "Node 2 takes over two slots from node 1, with one vote on each page of a promise.",
        _RIVALS + each(_X, _Z, _Y),
        lost=_ALL_BUT_THE_TWO_PHASES,
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
        settings={"page_entries_max": 1},
    ),
    Scope(
        "window",
        "Node 2 takes over two slots from node 1, with room for one slot in flight.",
        _RIVALS + each(_X, _Z),
        lost=_ALL_BUT_THE_TWO_PHASES,
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
        settings={"inflight_slots_max": 1, "reconfig_delay_slots": 1},
    ),
    Scope(
        "three-ballots",
        "Nodes 1 and 2 each campaign and propose a value, and node 1 campaigns again.",
        _RIVALS + each(Campaign(A), _X, _Y),
        lost=_ALL_BUT_THE_TWO_PHASES,
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
    ),
    Scope(
        "overruled",
        "Nodes 1 and 2 each campaign and propose a value. Node 1 hears from node 2, but cannot answer.",
        _RIVALS + each(_X, _Y),
        lost=(HeartbeatReply, CatchUp, Nack),
        cut=((A, B),),
        blocks_on_writes=True,
    ),
    Scope(
        "pre-vote",
        "Node 1 times out and runs a pre-vote, node 2 campaigns, and each proposes a value.",
        each(Timeout(A), Campaign(B), _X, _Y),
        lost=(HeartbeatReply, CatchUp),
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
    ),
    Scope(
        "handover",
        "Node 1 hands over to node 3, and each proposes a value.",
        each(Campaign(A), _X, HandOver(A, target=C), Propose(C, b"y")),
        lost=_ALL_BUT_THE_TWO_PHASES,
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
    ),
    Scope(
        "one-value",
        "Node 1 gets a value decided, over all links.",
        each(Campaign(A), _X),
        lost=(HeartbeatReply,),
    ),
    Scope(
        "crash",
        "Nodes 1 and 2 each campaign and propose a value, and any node crashes.",
        _RIVALS + each(_X, _Y) + crash_of(A, B, C),
        lost=(HeartbeatReply,),
        cut=BETWEEN_A_AND_B,
        blocks_on_writes=True,
    ),
    Scope(
        "truncation",
        "Node 2 takes over from node 1 with the promise of node 3, which truncates its log and crashes.",
        _RIVALS + each(_X_FOR_C, _Y, Truncate(C)) + crash_of(C),
        lost=(Heartbeat,),
        cut=BETWEEN_A_AND_B,
        settings={"syncs_at_once": True},
    ),
    Scope(
        "rival-changes",
        "Nodes 1 and 2 each campaign, propose to be the only voter with the others as learners, and propose a value.",
        _RIVALS + each(Reconfigure(A, (A,), (B, C)), Reconfigure(B, (B,), (A, C)), _X, _Y),
        lost=_ALL_BUT_THE_TWO_PHASES,
        cut=BETWEEN_A_AND_B,
        settings={"reconfig_delay_slots": 2, "inflight_slots_max": 2, "syncs_at_once": True},
    ),
    Scope(
        "new-voter",
        "Node 1, the only voter, gives its place to node 3, which campaigns. Each proposes a value.",
        each(Campaign(A), Reconfigure(A, (C,), (A,)), Timeout(A), _X, Campaign(C), Propose(C, b"y")),
        lost=(HeartbeatReply, Nack),
        cut=BETWEEN_A_AND_B,
        settings={**_CHANGES_AT_NEXT_SLOT, "voters": (A,)},
    ),
    Scope(
        "late-promise",
        "Node 1 becomes the only voter and proposes a value, while node 2 takes over, over all links.",
        _RIVALS + each(Reconfigure(A, (A,), (B,)), _X),
        lost=(*_ALL_BUT_THE_TWO_PHASES, Nack),
        settings=_CHANGES_AT_NEXT_SLOT,
    ),
)
"""The scopes that finish in seconds."""

_OPEN_SCOPES: Final = (
    Scope(
        "duel",
        "Nodes 1 and 2 each campaign and propose a value, over all links.",
        _RIVALS + each(_X, _Y),
        lost=(*_ALL_BUT_THE_TWO_PHASES, Nack),
        blocks_on_writes=True,
    ),
    Scope(
        "wide-duel",
        "Nodes 1 and 2 each campaign and propose a value, over all links, and any node crashes.",
        _RIVALS + each(_X, _Y_FOR_C) + crash_of(A, B, C),
        lost=(HeartbeatReply,),
    ),
)

SCOPES: Final = {scope.name: scope for scope in COMPLETE_SCOPES + _OPEN_SCOPES}
