"""An entry on its way through the node that it was given to: one request of a client, or a run of puts.

A run stays whole from its client to its answer; all limits count the requests in it. Plain puts that came alone are
``joined`` into runs where they lie next to each other in a batch, since a run costs a fraction in the log and in every
replica; whoever waits for them does not notice.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple, Self

from kvproto.command_pb2 import Entry

from kvstore.mvcc.results import PutsAnswered, Refusal, Result
from kvstore.mvcc.validate import is_plain_put

__all__ = ["Submitted", "in_doubt", "joined", "requests_in"]


class Submitted(NamedTuple):
    """An entry, with what is often asked of it. ``sequence``: that of its first request."""

    entry: Entry
    session: int
    sequence: int
    requests: int
    size_bytes: int

    @classmethod
    def of(cls, entry: Entry) -> Self:
        # Unknown fields can nest so deeply that a request parses on its own, but no longer inside a batch.
        entry.DiscardUnknownFields()
        return cls(entry, entry.session, entry.sequence, requests_in(entry), entry.ByteSize())


def requests_in(entry: Entry) -> int:
    return len(entry.put_run.keys) if entry.HasField("put_run") else 1


def joined(entries: Iterable[Submitted]) -> Iterator[Entry]:
    """The same requests, in the same order; neighbouring plain puts of a session as one entry."""
    neighbours: list[Entry] = []
    following = (0, 0)  # the session and the sequence that would go on with them
    for submitted in entries:
        entry = submitted.entry
        if neighbours and (submitted[1:3] != following or entry.unanswered_from or not _is_plain(entry)):
            yield _joined(neighbours)
            neighbours = []
        if neighbours or _is_plain(entry):
            neighbours.append(entry)
            following = (submitted.session, submitted.sequence + 1)
        else:
            yield entry
    if neighbours:
        yield _joined(neighbours)


def _joined(puts: list[Entry]) -> Entry:
    first = puts[0]
    if len(puts) == 1:
        return first
    run = Entry(session=first.session, sequence=first.sequence, unanswered_from=first.unanswered_from)
    run.put_run.keys.extend([entry.put.key for entry in puts])
    run.put_run.values.extend([entry.put.value for entry in puts])
    return run


def _is_plain(entry: Entry) -> bool:
    return bool(entry.session) and entry.HasField("put") and is_plain_put(entry.put)


def in_doubt(result: Result) -> Result:
    """The answer to what left more than once: where the session is gone, nobody knows of the first copy."""
    if isinstance(result, Refusal):
        return _refused_in_doubt(result)
    if isinstance(result, PutsAnswered) and result.refusals:
        return replace(result, refusals={place: _refused_in_doubt(one) for place, one in result.refusals.items()})
    return result


def _refused_in_doubt(refusal: Refusal) -> Refusal:
    return replace(refusal, fate_unknown=True) if refusal.session_expired else refusal
