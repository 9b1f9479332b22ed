"""How an answer is kept in the answers table, and how much it weighs.

The answers to a session's plain puts: of each sequence the revision, and nothing else.

Puts that were sent together got neighbouring sequences and neighbouring revisions. So what is kept is runs: (first
sequence, first revision, length). A client that is alone has a single one, however many answers are kept.

Exactly once: sessions, and the answers they keep (L12).

A client opens a session and numbers its requests from 1. A (session, sequence) that was answered gets the same answer
again. Sequences may come out of order, since a client's requests may travel through several nodes: whatever was not
answered and is above the session's floor is new.

**Bounds (L13).** A session keeps the answers above its ``floor``, which rises when the client says which answers it
has, with the highest sequence, and with the weight of large answers. At or below it nobody knows any more whether a
request was applied, so it is refused, its fate unknown. At ``sessions_max`` opening one drops the one used longest ago;
those unused for long are dropped when the leader says so in the log (L8: a clock decides only when). All of that is
decided entry by entry from logical facts, so that replicas agree however they group slots into transactions; only the
deletion of rows waits for the flush.

A plain put's answer is its revision alone. Those are kept in memory and in one column of the session's row
(``put_answers``); a row each would cost more than the put. In memory besides: one small record per session, and the
other answers since the last commit.
"""

import sqlite3
import struct
from bisect import bisect_left, bisect_right, insort
from dataclasses import dataclass, field
from itertools import chain, takewhile
from typing import NamedTuple, Self

from kvproto.command_pb2 import ExpireLeases
from kvproto.etcd.rpc_pb2 import (
    AlarmResponse,
    CompactionResponse,
    DeleteRangeResponse,
    KeyValue,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    PutResponse,
    ResponseOp,
    TxnResponse,
)

from kvstore.state.budget import Budget
from kvstore.state.checksums import ANSWERS, META, SESSIONS
from kvstore.state.errors import AnswerForgotten, Code, SequenceInvalid, SessionExpired, StateDamaged
from kvstore.state.results import Answer, LeasesExpired, MemberPublished, Refusal, SessionOpened, SessionsExpired
from kvstore.state.state_hash import StateHash
from kvstore.state.validation import (
    BUFFER_BYTES_MAX,
    CACHED_BYTES_MAX,
    ITEM_BYTES,
    RESPONSE_BYTES_MAX,
    SMALL_BYTES,
    Limits,
)

__all__ = ["TOKEN_HASH_PREFIX", "PutAnswers", "Sessions", "decode_answer", "encode_answer", "weight"]


def weight(result: Answer) -> int:
    """The bytes of keys and values in an answer; 0 for what every put brings.

    It decides what a session forgets, so it is computed from the logical content, never from a serialized size (L8).
    """
    match result:
        case PutResponse():
            return _weight_of(result.prev_kv) if result.HasField("prev_kv") else 0
        case DeleteRangeResponse():
            return sum(_weight_of(kv) for kv in result.prev_kvs)
        case TxnResponse():
            return sum(_operation_weight(operation) for operation in result.responses)
        case Refusal(fate_unknown=True):
            return RESPONSE_BYTES_MAX  # a dropped response must move the session's floor as the full one did
        case _:
            return 0


def _operation_weight(operation: ResponseOp) -> int:
    match operation.WhichOneof("response"):
        case "response_range":
            return sum(_weight_of(kv) for kv in operation.response_range.kvs) + ITEM_BYTES
        case "response_put":
            return weight(operation.response_put) + ITEM_BYTES
        case "response_delete_range":
            return weight(operation.response_delete_range) + ITEM_BYTES
        case "response_txn":
            return weight(operation.response_txn) + ITEM_BYTES
        case other:
            raise AssertionError(f"a transaction answered an operation with {other}")


def _weight_of(kv: KeyValue) -> int:
    return len(kv.key) + len(kv.value) + ITEM_BYTES


def encode_answer(result: Answer) -> tuple[str, int, bytes]:
    """(kind, number, body). The number alone is enough for a plain put, the commonest answer by far."""
    match result:
        case PutResponse():
            body = result.SerializeToString(deterministic=True) if result.HasField("prev_kv") else b""
            return "put", result.header.revision, body
        case DeleteRangeResponse():
            return "delete_range", result.header.revision, result.SerializeToString(deterministic=True)
        case TxnResponse():
            return "txn", result.header.revision, result.SerializeToString(deterministic=True)
        case AlarmResponse():
            return "alarm", result.header.revision, result.SerializeToString(deterministic=True)
        case CompactionResponse():
            return "compaction", result.header.revision, result.SerializeToString(deterministic=True)
        case LeaseGrantResponse():
            return "lease_grant", result.header.revision, result.SerializeToString(deterministic=True)
        case LeaseRevokeResponse():
            return "lease_revoke", result.header.revision, result.SerializeToString(deterministic=True)
        case LeasesExpired():
            return "leases_expired", 0, ExpireLeases(ids=result.lease_ids).SerializeToString()
        case SessionOpened():
            return "session_opened", result.session, b""
        case SessionsExpired():
            return "sessions_expired", result.count, b""
        case MemberPublished():
            return "member_published", result.node_id, b""
        case Refusal():
            return f"refused {result.code.name}", int(result.fate_unknown), result.text.encode()


def decode_answer(kind: str, number: int, body: bytes) -> Answer:
    """The result that ``encode_answer`` was given."""
    match kind.split():
        case ["put"]:
            put = PutResponse.FromString(body)
            put.header.revision = number
            return put
        case ["delete_range"]:
            return DeleteRangeResponse.FromString(body)
        case ["txn"]:
            return TxnResponse.FromString(body)
        case ["alarm"]:
            return AlarmResponse.FromString(body)
        case ["compaction"]:
            return CompactionResponse.FromString(body)
        case ["lease_grant"]:
            return LeaseGrantResponse.FromString(body)
        case ["lease_revoke"]:
            return LeaseRevokeResponse.FromString(body)
        case ["leases_expired"]:
            return LeasesExpired(tuple(ExpireLeases.FromString(body).ids))
        case ["session_opened"]:
            return SessionOpened(number)
        case ["sessions_expired"]:
            return SessionsExpired(number)
        case ["member_published"]:
            return MemberPublished(number)
        case ["refused", code]:
            return Refusal(Code[code], body.decode(), fate_unknown=bool(number))
        case _:
            raise AssertionError(f"the answers table holds an answer of kind {kind!r}")


class _Run(NamedTuple):
    """Put ``sequence + n`` got ``revision + n``, for n below ``length``."""

    sequence: int
    revision: int
    length: int


class PutAnswers:
    """Runs by sequence, none of which could be one with the run before it."""

    __slots__ = ("_runs",)

    def __init__(self) -> None:
        self._runs: list[_Run] = []

    def add(self, sequence: int, revision: int, length: int = 1) -> None:
        """None of these was answered before."""
        runs = self._runs
        place = bisect_right(runs, (sequence,))
        if place:
            before = runs[place - 1]
            if (before.sequence + before.length, before.revision + before.length) == (sequence, revision):
                runs[place - 1] = _Run(before.sequence, before.revision, before.length + length)
                return
        runs.insert(place, _Run(sequence, revision, length))

    def get(self, sequence: int) -> int | None:
        """The revision that a put got, if its answer is here."""
        place = bisect_right(self._runs, (sequence + 1,)) - 1
        if place < 0:
            return None
        run = self._runs[place]
        offset = sequence - run.sequence
        return run.revision + offset if offset < run.length else None

    def forget(self, floor: int) -> None:
        """Those up to ``floor``."""
        runs = self._runs
        gone = 0
        for run in runs:
            past = floor + 1 - run.sequence
            if past <= 0:
                break
            if past < run.length:
                runs[gone] = _Run(run.sequence + past, run.revision + past, run.length - past)
                break
            gone += 1
        del runs[:gone]

    def pack(self) -> bytes:
        """Three numbers a run."""
        return struct.pack(f"<{3 * len(self._runs)}Q", *chain.from_iterable(self._runs))

    @classmethod
    def unpack(cls, packed: bytes) -> Self:
        numbers = iter(struct.unpack(f"<{len(packed) // 8}Q", packed))
        answers = cls()
        answers._runs = [_Run(*run) for run in zip(numbers, numbers, numbers, strict=True)]
        return answers


TOKEN_HASH_PREFIX = "session_token_hash/"  # noqa: S105 - a key prefix, not a secret
"""Prefix of the `meta` rows that hold token hashes, one per client session.

The rows are checksummed but not part of the state hash, so the file format and the state hash stay compatible with
versions that had no tokens.
"""

_INTEGER_MAX = 2**63 - 1

_ANSWER = "WHERE session = ? AND sequence = ?"
_FORGET_ANSWERS = "DELETE FROM answers WHERE session = ? AND sequence <= ?"
_DROP_SESSION = "DELETE FROM sessions WHERE id = ?"
_DROP_ANSWERS = "DELETE FROM answers WHERE session = ?"


@dataclass(slots=True)
class _Session:
    id: int
    last_slot: int
    highest: int = 0
    floor: int = 0
    puts: PutAnswers = field(default_factory=PutAnswers)
    weighty: list[tuple[int, int]] = field(default_factory=list)  # (sequence, weight) of large answers, in order
    weight: int = 0  # their sum


class Sessions:
    """``opened`` counts all sessions that ever were: the last one's id."""

    def __init__(
        self, connection: sqlite3.Connection, state_hash: StateHash, limits: Limits, budget: Budget, *, opened: int
    ) -> None:
        self.opened = opened
        self._connection = connection
        self._hash = state_hash
        self._limits = limits
        self._budget = budget
        self._unflushed_bytes = 0
        # In the order of last_slot, so that the one to drop is found at the front.
        self._sessions: dict[int, _Session] = {
            id_: _Session(id_, last_slot, highest, floor, PutAnswers.unpack(puts))
            for id_, last_slot, highest, floor, puts in SESSIONS.read(connection, "ORDER BY last_slot, id")
        }
        weighty = ANSWERS.read(connection, "WHERE weight > 0 ORDER BY session, sequence")
        for id_, sequence, _, _, answer_weight, _ in weighty:
            session = self._sessions.get(id_)
            if session is None:
                raise StateDamaged(f"it has answers of session {id_}, and no such session")
            session.weighty.append((sequence, answer_weight))
            session.weight += answer_weight
        self._changed: dict[int, _Session] = {}
        self._dropped: list[int] = []
        # Encoded at once: whoever gets the result may go on to fill in a header that is true on one node only.
        self._answers: dict[tuple[int, int], tuple[str, int, int, bytes]] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, slot: int, token_hash: bytes) -> SessionOpened:
        """A new session; its id was never used before."""
        if len(self._sessions) >= self._limits.sessions_max:
            self._drop(self._longest_unused())
        self.opened += 1
        session = _Session(self.opened, slot)
        self._sessions[session.id] = self._changed[session.id] = session
        self._hash.fact("session opened", session.id)
        if token_hash:
            META.write(self._connection, [(f"{TOKEN_HASH_PREFIX}{session.id}", token_hash.hex())])
        return SessionOpened(session.id)

    def token_hash(self, session_id: int) -> bytes:
        """Return the hash of the session's token, or empty bytes if no client may resume the session."""
        rows = META.read(self._connection, "WHERE name = ?", f"{TOKEN_HASH_PREFIX}{session_id}")
        return next((bytes.fromhex(value) for _, value in rows), b"")

    @property
    def oldest_use(self) -> float:
        """The slot in which the session that was unused for longest was used; infinity where there is none."""
        return next((session.last_slot for session in self._sessions.values()), float("inf"))

    def __contains__(self, session_id: int) -> bool:
        return session_id in self._sessions

    def expire(self, unused_since_slot: int) -> SessionsExpired:
        """Drops the sessions that were last used in a slot below this one."""
        unused = takewhile(lambda session: session.last_slot < unused_since_slot, self._sessions.values())
        expired = sorted(unused, key=lambda session: session.id)
        for session in expired:
            self._drop(session)
        return SessionsExpired(len(expired))

    def recall(self, session_id: int, sequence: int, slot: int, unanswered_from: int) -> Answer | None:
        """The first answer if there was one, None if the request is new. Raises if that cannot be told."""
        session = self._sessions.get(session_id)
        if session is None:
            raise SessionExpired(session_id)
        if not 1 <= sequence <= _INTEGER_MAX:
            raise SequenceInvalid(session=session_id, sequence=sequence)
        self._use(session, sequence, slot, unanswered_from)
        if sequence > session.highest:
            return None
        if sequence <= session.floor:
            raise AnswerForgotten(session=session_id, sequence=sequence, floor=session.floor)
        if (revision := session.puts.get(sequence)) is not None:
            answered = PutResponse()
            answered.header.revision = revision
            return answered
        place = bisect_left(session.weighty, (sequence,))
        if place < len(session.weighty) and session.weighty[place][0] == sequence:
            self._budget.admit_unmeasured(session.weighty[place][1])
        answer = self._answers.get((session_id, sequence))
        if answer is not None:
            kind, number, _, body = answer
            return decode_answer(kind, number, body)
        for _, _, kind, number, _, body in ANSWERS.read(self._connection, _ANSWER, session_id, sequence):
            return decode_answer(kind, number, body)
        return None

    def are_new(self, session_id: int, sequence: int, count: int, slot: int, unanswered_from: int) -> bool:
        """``recall`` for ``count`` requests at once: whether all are new for certain. If not, nothing is done."""
        session = self._sessions.get(session_id)
        if session is None or sequence <= session.highest or sequence + count - 1 > _INTEGER_MAX:
            return False
        self._use(session, sequence, slot, unanswered_from)
        return True

    def remember(self, session_id: int, sequence: int, result: Answer) -> None:
        """Keeps the answer of a request that ``recall`` found new."""
        session = self._sessions.get(session_id)
        if session is None:
            return  # the request itself opened a session, and this one had to make room
        answer_weight = 0
        if type(result) is PutResponse and not result.HasField("prev_kv"):
            session.puts.add(sequence, result.header.revision)
        else:
            answer_weight = weight(result)
            kind, number, body = encode_answer(result)
            self._answers[session_id, sequence] = (kind, number, answer_weight, body)
        if answer_weight:
            insort(session.weighty, (sequence, answer_weight))
            session.weight += answer_weight
        self._answered(session, sequence, 1)
        if answer_weight:
            if answer_weight > SMALL_BYTES and self._budget.enforced:
                self._evict_large_responses()
            self._unflushed_bytes += answer_weight
            if self._unflushed_bytes > BUFFER_BYTES_MAX:
                self.flush()

    def _evict_large_responses(self) -> None:
        """Keep the large responses of the most recently used sessions, up to `CACHED_BYTES_MAX` in total."""
        large = [session for session in self._sessions.values() if session.weight > SMALL_BYTES]
        total = 0
        for session in sorted(large, key=lambda session: (session.last_slot, session.id), reverse=True):
            total += min(session.weight, RESPONSE_BYTES_MAX)  # the same whether or not a response was dropped
            if total > CACHED_BYTES_MAX:
                session.floor = max(session.floor, session.weighty[-1][0])
                self._shed(session)
                self._changed[session.id] = session

    def remember_puts(self, session_id: int, sequence: int, revisions: range) -> None:
        """The same for plain puts that ``are_new``, and for their revisions."""
        session = self._sessions[session_id]
        session.puts.add(sequence, revisions.start, len(revisions))
        self._answered(session, sequence, len(revisions))

    def _use(self, session: _Session, sequence: int, slot: int, unanswered_from: int) -> None:
        self._changed[session.id] = session
        if session.last_slot != slot:
            session.last_slot = slot
            self._sessions[session.id] = self._sessions.pop(session.id)
        session.floor = max(session.floor, min(unanswered_from, sequence) - 1)  # it never falls: answers are gone
        while session.weighty and session.weighty[0][0] <= session.floor:  # a restart would not count these either
            session.weight -= session.weighty.pop(0)[1]

    def _answered(self, session: _Session, sequence: int, count: int) -> None:
        self._hash.answered(session.id, sequence, count)
        newest = sequence + count - 1
        if newest > session.highest:
            session.highest = newest
            session.floor = max(session.floor, newest - self._limits.answers_per_session_max)
        if session.weighty:
            self._shed(session)

    def _shed(self, session: _Session) -> None:
        """Raises the floor until what lies above it is light enough, or is the newest answer alone."""
        weighty = session.weighty
        while weighty and (
            weighty[0][0] <= session.floor
            or (session.weight > self._limits.answer_bytes_per_session_max and weighty[0][0] < session.highest)
        ):
            sequence, answer_weight = weighty.pop(0)
            session.weight -= answer_weight
            session.floor = max(session.floor, sequence)

    def _longest_unused(self) -> _Session:
        """By (last_slot, id), which is what a restart knows as well. The sessions of one slot are few: a batch has a
        limit."""
        oldest = next(iter(self._sessions.values())).last_slot
        candidates = takewhile(lambda session: session.last_slot == oldest, self._sessions.values())
        return min(candidates, key=lambda session: session.id)

    def _drop(self, session: _Session) -> None:
        del self._sessions[session.id]
        self._changed.pop(session.id, None)
        self._dropped.append(session.id)
        self._connection.execute("DELETE FROM meta WHERE name = ?", (f"{TOKEN_HASH_PREFIX}{session.id}",))
        self._hash.fact("session dropped", session.id)

    def flush(self) -> None:
        """Moves what has changed into SQLite, leaving exactly the answers above the floors."""
        if not self._changed and not self._dropped:
            return
        execute, executemany = self._connection.execute, self._connection.executemany
        for session_id in self._dropped:
            execute(_DROP_ANSWERS, (session_id,))
            execute(_DROP_SESSION, (session_id,))
        changed = sorted(self._changed.items())
        for _, s in changed:
            s.puts.forget(s.floor)
        SESSIONS.write(self._connection, [(id_, s.last_slot, s.highest, s.floor, s.puts.pack()) for id_, s in changed])
        executemany(_FORGET_ANSWERS, [(id_, s.floor) for id_, s in changed if s.floor])
        ANSWERS.write(
            self._connection,
            [
                (session_id, sequence, *answer)
                for (session_id, sequence), answer in self._answers.items()
                if (session := self._sessions.get(session_id)) is not None and sequence > session.floor
            ],
        )
        self._changed.clear()
        self._dropped.clear()
        self._answers.clear()
        self._unflushed_bytes = 0
