"""A story as a Mermaid sequence diagram: for pages and pull requests. Mermaid has an order but no scale of time.

Messages stand where they arrive or are lost, each followed by what it caused.
"""

import itertools
from collections.abc import Sequence
from typing import Final

from kvstore.sim.diagrams.recording import Arrow, FaultSpan, Mark, MarkKind, Participant, Recorder

__all__ = ["render_mermaid"]

_IMPLIED_MARKS: Final = (MarkKind.LEADERLESS, MarkKind.REJECTED)
"""What is plain from the message that brings it about."""
_ESCAPES: Final = str.maketrans({";": ",", "#": " ", "\n": " ", "<": "(", ">": ")", "|": "/"})
"""A semicolon would end the statement, a hash begin an entity."""


def render_mermaid(recorder: Recorder) -> str:
    """Heartbeats that caused nothing, and those that never arrived, are left out."""
    lines = ["sequenceDiagram"]
    lines += [f"    actor {client}" for client in recorder.clients]
    lines += [f"    participant {_identifier(node)} as node {node}" for node in recorder.nodes]
    statements = [statement for item in recorder.timeline for statement in _render_item(item, recorder)]
    lines += [f"    {statement}" for statement in _coalesce(statements)]
    return "\n".join([*lines, ""])


def _coalesce(statements: list[str]) -> list[str]:
    """What is said again at once is said once with a count, and one lane's notes in a row are one note."""
    result: list[str] = []
    for statement, repeats in itertools.groupby(statements):
        times = len(list(repeats))
        note, _, text = statement.partition(": ")
        if note.startswith("Note over") and "," not in note and result and result[-1].startswith(f"{note}: "):
            result[-1] += f", {text}"
        else:
            result.append(f"{statement} ({times} times)" if times > 1 else statement)
    return result


def _render_item(item: Arrow | Mark | FaultSpan, recorder: Recorder) -> list[str]:
    all_nodes = f"{_identifier(recorder.nodes[0])},{_identifier(recorder.nodes[-1])}"
    match item:
        case Arrow():
            if item.is_idle:
                return []
            head = "-x" if item.error and item.sender in recorder.nodes and item.to in recorder.nodes else "->>"
            copy = " (a copy)" if item.copy_of is not None else ""
            message = f"{_identifier(item.sender)}{head}{_identifier(item.to)}: {_escape(item.text)}{copy}"
            return [message, *_render_note(item.to, [mark for mark in item.effects if mark.kind not in _IMPLIED_MARKS])]
        case Mark(kind=MarkKind.NOTE):
            return [f"Note over {all_nodes}: {_escape(item.text)}"]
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
