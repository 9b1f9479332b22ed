"""Steps and events in words."""

from dataclasses import MISSING, fields, is_dataclass
from typing import assert_never

from kvstore.paxos import Ballot, Noop, Payload
from playground.driver import (
    Campaign,
    Crash,
    Decision,
    Deliver,
    Event,
    HandOver,
    Propose,
    Read,
    ReadAnswer,
    Reconfigure,
    Step,
    Sync,
    Timeout,
    Truncate,
    Vote,
)


def describe_value(value: object) -> str:
    """Format a log value, a message or a part of one. Fields that have their default are left out."""
    match value:
        case Payload(data):
            return repr(data.decode())
        case Noop():
            return "no-op"
        case tuple() if not isinstance(value, Ballot):
            return f"[{', '.join(map(describe_value, value))}]"
        case _ if is_dataclass(value):
            shown = [f.name for f in fields(value) if f.default is MISSING or f.default != getattr(value, f.name)]
            return f"{type(value).__name__}({', '.join(f'{n}={describe_value(getattr(value, n))}' for n in shown)})"
        case _:
            return str(value)


def describe_step(step: Step) -> str:
    """Return a sentence such as "node 2 syncs its log"."""
    match step:
        case Deliver():
            action = f"receives from {step.sender}: {describe_value(step.message)}"
        case Sync():
            action = "syncs its log"
        case Crash():
            action = (
                f"crashes, and restarts with {'all' if step.applied_end is None else step.applied_end} slots applied"
            )
        case Timeout():
            action = "reaches its next timer"
        case Campaign():
            action = "campaigns"
        case HandOver():
            action = f"hands over to {step.target}"
        case Propose():
            action = f"proposes {step.data.decode()!r}" + "".join(f" for node {node}" for node in step.awaited_by)
        case Read():
            action = "gets a read" + (f", and asks node {step.leader}" if step.leader != step.node else "")
        case Reconfigure():
            action = f"proposes the voters {step.voters} and the learners {step.learners}"
        case Truncate():
            action = "truncates its log"
        case _:
            assert_never(step)
    return f"node {step.node} {action}"


def describe_event(event: Event) -> str:
    """Return what the node that took the step did, such as "sends Promise to 1"."""
    match event:
        case Deliver():
            return f"sends {type(event.message).__name__} to {event.node}"
        case Vote():
            return f"has voted for {describe_value(event.value)} in slot {event.slot}, ballot {event.ballot}"
        case Decision():
            return f"decides {describe_value(event.value)} in slot {event.slot}"
        case ReadAnswer():
            return f"returns read index {event.index}"
        case _:
            assert_never(event)
