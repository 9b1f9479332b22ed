"""What applying one entry yields: a reply or a refusal.

Replies to the API's requests are the API's own messages, with ``header.revision`` set and the rest of the header left
to the API. A refusal is a value, not an exception: it was decided and applied like any other command, and a session
hands it out again (L12).
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from kvproto.etcd.rpc_pb2 import (
    AlarmResponse,
    CompactionResponse,
    DeleteRangeResponse,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    PutResponse,
    TxnResponse,
)

from kvstore.state.errors import AnswerForgotten, Code, Refused, ResponseDropped, SessionExpired

__all__ = [
    "Answer",
    "LeasesExpired",
    "MemberPublished",
    "PutsAnswered",
    "Refusal",
    "Reply",
    "Result",
    "SessionOpened",
    "SessionsExpired",
]


@dataclass(frozen=True, slots=True)
class SessionOpened:
    """``session`` is the id with which later entries name the session."""

    session: int


@dataclass(frozen=True, slots=True)
class SessionsExpired:
    """``count`` sessions were unused for too long."""

    count: int


@dataclass(frozen=True, slots=True)
class LeasesExpired:
    """These leases were there and are no more, nor are their keys."""

    lease_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MemberPublished:
    """The member's name and addresses are part of the state now."""

    node_id: int


@dataclass(frozen=True, slots=True)
class Refusal:
    """The command changed nothing. ``text`` is for the client, byte for byte."""

    code: Code
    text: str
    session_expired: bool = False
    """The session is not known: this copy of the request was not applied, an earlier one may have been."""
    fate_unknown: bool = False
    """Whether an earlier copy of the request was applied cannot be told."""

    @classmethod
    def of(cls, refused: Refused) -> "Refusal":
        return cls(
            refused.code,
            refused.text,
            session_expired=isinstance(refused, SessionExpired),
            fate_unknown=isinstance(refused, AnswerForgotten | ResponseDropped),
        )


@dataclass(frozen=True, slots=True)
class PutsAnswered:
    """The answers to a run of plain puts, in its order: the revision of each; 0 where ``refusals`` has its place."""

    revisions: Sequence[int]
    refusals: Mapping[int, Refusal] = field(default_factory=dict)

    def each(self) -> Iterator[PutResponse | Refusal]:
        """As if each put had come alone."""
        for place, revision in enumerate(self.revisions):
            if place in self.refusals:
                yield self.refusals[place]
            else:
                answer = PutResponse()
                answer.header.revision = revision
                yield answer


Reply = (
    PutResponse
    | DeleteRangeResponse
    | TxnResponse
    | CompactionResponse
    | AlarmResponse
    | LeaseGrantResponse
    | LeaseRevokeResponse
    | LeasesExpired
    | SessionOpened
    | SessionsExpired
    | MemberPublished
)
Answer = Reply | Refusal
"""What one request yields."""

Result = Answer | PutsAnswered
