"""Shortest solutions of the playground's challenges: with one rule off, two nodes decide differently."""

from collections.abc import Iterable

from kvstore.paxos import CatchUp, Heartbeat, HeartbeatReply, Nack
from playground.driver import NODES, Campaign, Crash, Decision, Deliver, Propose, Step
from playground.lessons import CHALLENGES
from playground.rules import Rule, switched_off
from playground.run import Run
from tests.search.explorer import Explorer
from tests.search.scopes import A, B, Scope, each


def solve(rule: Rule) -> list[str]:
    """Return the playground's moves for a shortest run in the scope below. A crash and its restart count as one."""
    setup = CHALLENGES[rule].setup
    # A crash can lose a promise or a vote only where a write can be pending.
    crashes = (tuple(map(Crash, NODES)),) if setup.syncs_by_hand else ()
    scope = Scope(
        rule,
        "Nodes 1 and 2 each campaign and propose a value, over all links.",
        each(Campaign(A), Campaign(B), Propose(A, b"red"), Propose(B, b"blue")) + crashes,
        # A follower learns from heartbeats, which only one rule concerns.
        lost=(HeartbeatReply if rule is Rule.MATCH else Heartbeat, CatchUp, Nack),
        settings=setup.node_settings(),
    )
    with switched_off([rule]):
        steps = Explorer(scope).shortest_run_to(_has_disagreement)
    assert steps is not None, f"no run in the scope needs the rule {rule}"
    run = Run(setup)
    for index, step in enumerate(steps):
        run.play(_moves_for(step, run, is_repeated=step in steps[index + 1 :]))
    assert run.disagreement(), f"the playground does not reproduce {steps}"
    return run.moves


def _has_disagreement(events: Iterable[object]) -> bool:
    slots = [event.slot for event in events if isinstance(event, Decision)]  # equal decisions are one event
    return len(slots) > len(set(slots))


def _moves_for(step: Step, run: Run, *, is_repeated: bool) -> list[str]:
    match step:
        case Deliver():
            name = next(name for name, packet in run.in_flight().items() if packet.delivery == step)
            return [f"{'repeat' if is_repeated else 'deliver'}.{name}"]
        case Crash():
            return [f"crash.{step.node}", f"restart.{step.node}"]
        case Propose():
            return [f"propose.{step.node}.{step.data.decode()}"]
        case _:
            return [f"{type(step).__name__.lower()}.{step.node}"]
