"""Derives changes of acceptor state from simulator events. The HTML diagram replays the changes step by step.

Promises and log entries appear in the diagram only once they are on disk.
"""

from typing import Required, TypedDict

from kvstore.paxos.durability import PromiseRecord
from kvstore.sim.engine import events
from kvstore.sim.engine.event_text import label


class StateChange(TypedDict, total=False):
    """New values for some of a node's fields."""

    node: Required[int]
    acceptor: int  # the acceptor id, which changes when the node's log is replaced by an empty one
    role: str
    is_paused: bool
    promised: str
    applied_end: int
    entry: tuple[int, str, str]  # the slot, ballot and value to store
    decided: tuple[int, str]  # a slot and its value, which a node may apply before its own log has it
    snapshot_end: int  # a snapshot supersedes the entries below this slot


def state_changes(event: events.Event) -> list[StateChange]:
    """Return the changes that `event` makes, which are none for most events."""
    match event:
        case events.ProcessStarted(node=node):
            return [
                StateChange(node=node, acceptor=event.acceptor, role="follower", is_paused=False),
                # At startup, only the applied slots are known to be decided, so `decided_end` equals `applied_end`.
                StateChange(node=node, promised=str(event.promised), applied_end=event.decided_end),
            ]
        case events.LogWritePersisted(node=node):
            return [
                StateChange(node=node, promised=str(record.ballot))
                if isinstance(record, PromiseRecord)
                else StateChange(node=node, entry=(record.slot, str(record.ballot), label(record.value)))
                for record in event.write.records
            ]
        case events.LogReset():  # the node's log was replaced by an empty one
            return [StateChange(node=event.node, acceptor=0, promised="nothing")]  # no id until it rejoins
        case events.Decided():
            return [StateChange(node=event.node, decided=(event.slot, label(event.value)))]
        case events.SlotsApplied():
            return [StateChange(node=event.node, applied_end=event.end)]
        case events.SnapshotInstalled():
            return [StateChange(node=event.node, applied_end=event.end, snapshot_end=event.end)]
        case events.LeadershipChanged():
            return [StateChange(node=event.node, role=event.role.name.lower())]
        case events.ProcessCrashed():
            # `applied_end` falls back to what the database on disk contains.
            return [StateChange(node=event.node, role="down", is_paused=False, applied_end=event.applied_end)]
        case events.ProcessExited():
            return [StateChange(node=event.node, role="down", is_paused=False)]
        case events.ProcessPaused() | events.ProcessResumed():
            return [StateChange(node=event.node, is_paused=isinstance(event, events.ProcessPaused))]
        case _:
            return []
