"""Renders a recording as a Mermaid sequence diagram, for use in Markdown.

Mermaid has no time axis, so messages appear in order of delivery, each followed by a note with its effects.

In the recording of a simulation, an arrow is a message and a mark is a state change at one node. The exception is a
mark of the kind `NOTE`, which is commentary and is drawn across all nodes.
"""

import itertools
import textwrap
from collections.abc import Sequence
from typing import Final

from kvstore.sim.diagrams.recording import Arrow, FaultSpan, Item, Mark, MarkKind, Participant, Recording

# That a node has lost its leader or rejected a message is obvious from the surrounding messages.
_IMPLIED_MARKS: Final = (MarkKind.LEADERLESS, MarkKind.REJECTED)
# Characters that have a meaning in Mermaid's syntax.
_ESCAPES: Final = str.maketrans({";": ",", "#": " ", "\n": " ", "<": "(", ">": ")", "|": "/"})


def render_mermaid(recording: Recording) -> str:
    """Return the Mermaid source for a recording, omitting heartbeats that had no effect."""
    lines = ["sequenceDiagram"]
    lines += [f"    actor {client}" for client in recording.clients]
    lines += [f"    participant {_identifier(node)} as node {node}" for node in recording.nodes]
    statements = [statement for item in recording.timeline for statement in _render_item(item, recording)]
    lines += [f"    {statement}" for statement in _coalesce(statements)]
    return "\n".join([*lines, ""])


def _coalesce(statements: list[str]) -> list[str]:
    """Replace repeated statements with a count, and join consecutive notes on the same participant."""
    result: list[str] = []
    for statement, repeats in itertools.groupby(statements):
        times = len(list(repeats))
        note, _, text = statement.partition(": ")
        # A comma, as in "Note over n1,n3", means that the note spans several participants.
        if note.startswith("Note over") and "," not in note and result and result[-1].startswith(f"{note}: "):
            result[-1] += f", {text}"
        else:
            result.append(f"{statement} ({times} times)" if times > 1 else statement)
    return result


def _render_item(item: Item, recording: Recording) -> list[str]:
    all_nodes = f"{_identifier(recording.nodes[0])},{_identifier(recording.nodes[-1])}"
    match item:
        case Arrow():
            if item.is_idle_heartbeat:
                return []
            head = "-x" if item.drop_reason else "->>"
            message = f"{_identifier(item.sender)}{head}{_identifier(item.to)}: {_escape(item.text)}"
            return [message, *_render_note(item.to, [mark for mark in item.effects if mark.kind not in _IMPLIED_MARKS])]
        case Mark(kind=MarkKind.NOTE):
            # Mermaid does not widen a note that spans several lifelines.
            return [f"Note over {all_nodes}: {'<br>'.join(textwrap.wrap(_escape(item.text), 70))}"]
        case Mark():
            return _render_note(item.node, [item])
        case FaultSpan():
            return [f"Note over {all_nodes}: {item.kind}: {_escape(item.text)}"]


def _render_note(participant: Participant, marks: Sequence[Mark]) -> list[str]:
    texts = dict.fromkeys(_escape(mark.text) for mark in marks)
    return [f"Note over {_identifier(participant)}: {', '.join(texts)}"] if texts else []


def _identifier(participant: Participant) -> str:
    return f"n{participant}" if participant.isdigit() else participant


def _escape(text: str) -> str:
    return text.translate(_ESCAPES)
