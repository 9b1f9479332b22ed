"""The challenges, and the scenarios of docs/learn-paxos.md without the clients and sessions that `kv-sim` adds."""

import json
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from playground.rules import Rule
from playground.run import Run, Setup

SOLUTIONS_PATH: Final = Path(__file__).with_name("solutions.json")
"""Written by `python -m tests.search challenges`."""


@dataclass(frozen=True, slots=True)
class Lesson:
    """A starting point that the page offers.

    Attributes:
        prelude: Moves that have been made when a scenario opens.
        script: The moves that follow. In both, "..." stands for whatever happens until the cluster is at rest.
    """

    title: str
    text: str
    setup: Setup = field(default_factory=Setup)
    hint: str = ""
    prelude: str = ""
    script: str = ""


FREE_PLAY: Final = Lesson(
    "Free play",
    "The nodes must agree on one value for each slot of a log, and you are their network. Let a node campaign, deliver "
    "its messages until it leads, and propose a value. Then make trouble: can you get two nodes to disagree?",
)

CHALLENGES: Final = {
    Rule.MAJORITY: Lesson(
        "No majority",
        "A node now settles for a minority: one of three, or two of five.",
        Setup(off=frozenset({Rule.MAJORITY})),
        hint="Let two nodes campaign and propose. Do they have to hear from each other at all?",
    ),
    Rule.ADOPT: Lesson(
        "Stubborn leader",
        "A new leader now ignores the votes that the promises report.",
        Setup(off=frozenset({Rule.ADOPT})),
        hint="Let node 1 decide a value with node 3's vote. Hold back the heartbeats, which would spread the result. "
        "Then do the same for node 2.",
    ),
    Rule.PROMISES: Lesson(
        "Broken promise",
        "A node now votes even in a ballot below the one that it has promised.",
        Setup(off=frozenset({Rule.PROMISES})),
        hint="Make node 1 and then node 2 leader, each with node 3's promise, before either proposes. Keep the two "
        "apart, and hold back their heartbeats.",
    ),
    Rule.SYNC: Lesson(
        "Forgetful node",
        "A node now replies before its promise or vote is on disk.",
        Setup(off=frozenset({Rule.SYNC}), syncs_by_hand=True),
        hint="Let node 1 decide a value with node 3's vote. Crash node 3 before it syncs, and restart it. What does it "
        "tell node 2?",
    ),
}


def _elect(leader: int, voter: int) -> str:
    return f"campaign.{leader} deliver.{leader}.{voter}.Prepare deliver.{voter}.{leader}.Promise"


_NODE_1_LEADS: Final = "campaign.1 ..."

SCENARIOS: Final = {
    "single-value": Lesson(
        "One value, two proposers",
        "Node 1 wants red and node 3 wants blue, and both need node 2. Node 3 gets its value chosen, and crashes "
        "before it finds out. Node 1 tries again, and has to finish its rival's work.",
        script=f"{_elect(1, 2)} {_elect(3, 2)} propose.1.red deliver.1.2.Accept deliver.2.1.Nack propose.3.blue "
        f"deliver.3.2.Accept crash.3 {_elect(1, 2)} deliver.1.2.Accept deliver.2.1.Accepted",
    ),
    "clean": Lesson(
        "Normal operation",
        "Node 2 times out first and runs phase 1, once. After that, each value needs only phase 2.",
        script="timeout.2 ... propose.2.red ... propose.2.blue ...",
    ),
    "leader-crash": Lesson(
        "Leader crash",
        "Node 1 crashes when a majority has voted for red, but nobody knows that yet. Node 3 has never seen the value, "
        "and still recovers it.",
        prelude=_NODE_1_LEADS,
        script="propose.1.red deliver.1.2.Accept crash.1 drop.1.3.Accept drop.2.1.Accepted campaign.3 ... "
        "restart.1 ...",
    ),
    "adoption": Lesson(
        "Conflicting values",
        "Two leaders in turn store a value on their own disk only: first red, then blue. When node 1 leads again, it "
        "finds both, and must take the one with the higher ballot.",
        prelude=_NODE_1_LEADS,
        script=f"propose.1.red drop.1.2.Accept drop.1.3.Accept crash.1 campaign.2 ... crash.3 propose.2.blue crash.2 "
        f"restart.1 restart.2 campaign.1 deliver.1.2.Prepare deliver.2.1.Nack {_elect(1, 2)} ...",
    ),
    "gap": Lesson(
        "Gaps in the log",
        "Node 1 proposes red and blue, but only the second reaches another node before it crashes. The next leader "
        "fills the first slot with a no-op.",
        prelude=_NODE_1_LEADS,
        script="propose.1.red drop.1.2.Accept drop.1.3.Accept propose.1.blue crash.1 deliver.1.2.Accept "
        "deliver.1.3.Accept campaign.3 ... restart.1 ...",
    ),
    "duel": Lesson(
        "Duelling leaders",
        "Nodes 2 and 3 keep outbidding each other at node 1, so every Accept comes too late. Nothing goes wrong, but "
        "nothing is decided until one of them holds back.",
        script=f"{_elect(2, 1)} propose.2.red {_elect(3, 1)} deliver.2.1.Accept deliver.1.2.Nack propose.3.blue "
        f"{_elect(2, 1)} deliver.3.1.Accept deliver.1.3.Nack deliver.2.1.Accept deliver.1.2.Accepted",
    ),
    "partition": Lesson(
        "Network partition",
        "Node 1 is cut off, and proposes red in vain. The other two elect a leader and decide blue. When node 1 "
        "returns, there is nothing to merge.",
        prelude=_NODE_1_LEADS,
        script="cut.1 propose.1.red campaign.2 ... propose.2.blue ... reconnect.1 ...",
    ),
    "reconfiguration": Lesson(
        "Changing the members",
        "Node 4 joins as a learner (+4), catches up and becomes a voter. Then node 2 takes over and removes node 1. "
        "Each change is a value in the log, and applies two slots later.",
        Setup(spares=1),
        prelude=_NODE_1_LEADS,
        script="members.1.123.4 ... members.1.1234 ... campaign.2 ... members.2.234 ... crash.1 propose.2.red ...",
    ),
}


def expand(setup: Setup, script: str) -> Run:
    """Run a script in the form of `Lesson.script`."""
    run = Run(setup)
    for word in script.split():
        run.play(iter(run.next_move, None) if word == "..." else [word])
    return run


def solution(rule: Rule) -> list[str]:
    """Return the stored shortest solution of a challenge."""
    return list(json.loads(SOLUTIONS_PATH.read_text())[rule])


def with_every_rule(setup: Setup, moves: list[str]) -> Run:
    """Make the same moves with no rule off.

    Where a message now waits for a disk, its two ends sync first. Otherwise a run without syncs would be harmless only
    because nothing at all is sent.
    """
    run = Run(replace(setup, off=frozenset()))
    for move in moves:
        if move.startswith(("deliver", "repeat")) and run.obstacle(move):
            for node in move.split(".")[1:3]:
                while not run.obstacle(f"sync.{node}"):
                    run.play([f"sync.{node}"])
        run.play([move])
    return run
