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

from kvstore.state.errors import Code, RequestRejected, ResponseDropped, ResponseEvicted, SessionExpired

__all__ = [
    "CommandResult",
    "LeasesExpired",
    "MemberPublished",
    "PutBatchResult",
    "Rejection",
    "Response",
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
class Rejection:
    """The command changed nothing. ``text`` is for the client, byte for byte."""

    code: Code
    message: str
    session_expired: bool = False
    """The session is not known: this copy of the request was not applied, an earlier one may have been."""
    outcome_unknown: bool = False
    """Whether an earlier copy of the request was applied cannot be told."""

    @classmethod
    def from_error(cls, error: RequestRejected) -> "Rejection":
        return cls(
            error.code,
            error.message,
            session_expired=isinstance(error, SessionExpired),
            outcome_unknown=isinstance(error, ResponseEvicted | ResponseDropped),
        )


@dataclass(frozen=True, slots=True)
class PutBatchResult:
    """The answers to a run of plain puts, in its order: the revision of each; 0 where ``refusals`` has its place."""

    revisions: Sequence[int]
    rejections: Mapping[int, Rejection] = field(default_factory=dict)

    def results(self) -> Iterator[PutResponse | Rejection]:
        """As if each put had come alone."""
        for index, revision in enumerate(self.revisions):
            if index in self.rejections:
                yield self.rejections[index]
            else:
                response = PutResponse()
                response.header.revision = revision
                yield response


Response = (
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
CommandResult = Response | Rejection
"""What one request yields."""

Result = CommandResult | PutBatchResult
