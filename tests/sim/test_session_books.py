"""The books about sessions, and what the judge of the state machine concludes from them and from reads."""

from typing import Any

import pytest
from kvproto.command_pb2 import CommandBatch, Entry, ExpireSessions, OpenSession
from kvproto.etcd.rpc_pb2 import DeleteRangeResponse, PutRequest, PutResponse

from kvstore.paxos.types import Configuration, NodeId, ReadId, Slot
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.invariants import CheckFailed, InvariantTracker
from kvstore.sim.checkers.state import SessionModel, StateChecker
from kvstore.sim.engine.state_file import StateFile
from kvstore.sim.linearizability.model import Put, Range
from kvstore.sim.world import World, WorldConfig
from kvstore.state.checksums import RESPONSES, SESSIONS
from kvstore.state.errors import ResponseEvicted, SessionExpired
from kvstore.state.results import Rejection, Result, SessionOpened, SessionsExpired
from kvstore.state.validation import Limits
from tests.sim.stories import elect, send, start_world

N1, N2, N3 = NODES = (NodeId(1), NodeId(2), NodeId(3))
LIMITS = Limits(sessions_max=2, responses_per_session_max=2, response_bytes_per_session_max=100)
OPEN = Entry(open_session=OpenSession())
ANSWER = PutResponse()
EXPIRED = Rejection.from_error(SessionExpired(1))
FORGOTTEN = Rejection.from_error(ResponseEvicted(session=1, sequence=1, floor=1))
HEAVY = DeleteRangeResponse()
HEAVY.prev_kvs.add(value=bytes(60))


def request(session: int, sequence: int, *, unanswered_from: int = 0) -> Entry:
    return Entry(session=session, sequence=sequence, unanswered_from=unanswered_from, put=PutRequest(key=b"k"))


@pytest.fixture
def books() -> SessionModel:
    """With session 1."""
    books = SessionModel(LIMITS)
    assert books.apply(0, OPEN, SessionOpened(1)) is None
    return books


@pytest.fixture
def judge() -> StateChecker:
    ledger = InvariantTracker()
    first = Configuration(epoch=1, voters=NODES)
    consensus = ConsensusChecker(ledger, NODES, first, alpha=4, inflight_slots_max=2, elapsed_s=lambda _: 0.0)
    return StateChecker(ledger, NODES, consensus, LIMITS)


def test_a_request_is_carried_out_once_and_answered_again(books: SessionModel) -> None:
    """Nothing is refused that is new or whose answer is owed; sequences may come out of order."""
    for sequence in (2, 1, 2, 1):
        assert books.apply(1, request(1, sequence), ANSWER) is None
    for refusal in (EXPIRED, FORGOTTEN):
        assert books.apply(1, request(1, 2), refusal)
        assert books.apply(1, request(1, 3), refusal)


def test_as_many_answers_are_owed_as_the_limit_says(books: SessionModel) -> None:
    """Two here: the third request makes the first one's answer forgotten, neither sooner nor later."""
    for sequence in (1, 2):
        assert books.apply(1, request(1, sequence), ANSWER) is None
    assert books.apply(1, request(1, 1), FORGOTTEN)
    assert books.apply(1, request(1, 3), ANSWER) is None
    assert books.apply(1, request(1, 1), FORGOTTEN) is None
    assert books.apply(1, request(1, 1), ANSWER)


def test_what_the_client_has_is_owed_no_more(books: SessionModel) -> None:
    assert books.apply(1, request(1, 1), ANSWER) is None
    assert books.apply(1, request(1, 2, unanswered_from=2), ANSWER) is None
    assert books.apply(1, request(1, 1), FORGOTTEN) is None
    assert books.must_respond(1, 1), "who waits for it must not have said that"


def test_heavy_answers_are_forgotten_from_the_lowest_on(books: SessionModel) -> None:
    """The newest is kept whatever it weighs."""
    assert books.apply(1, request(1, 1), HEAVY) is None
    assert books.apply(1, request(1, 1), HEAVY) is None
    assert books.apply(1, request(1, 2), HEAVY) is None
    assert books.apply(1, request(1, 1), FORGOTTEN) is None
    assert books.apply(1, request(1, 2), HEAVY) is None
    assert not books.must_respond(1, 1)
    assert books.must_respond(1, 2)


def test_the_session_that_was_unused_for_longest_makes_room(books: SessionModel) -> None:
    """Session 1 was used after session 2 was opened, so it stays."""
    assert books.apply(1, OPEN, SessionOpened(2)) is None
    assert books.apply(2, request(1, 1), ANSWER) is None
    assert books.apply(3, OPEN, SessionOpened(3)) is None
    assert books.apply(4, request(2, 1), EXPIRED) is None
    assert books.apply(4, request(1, 2), ANSWER) is None
    assert books.apply(4, request(2, 1), ANSWER), "a session that is gone has no requests"


def test_a_session_expires_exactly_if_it_was_unused(books: SessionModel) -> None:
    assert books.apply(1, OPEN, SessionOpened(2)) is None
    expire = Entry(expire_sessions=ExpireSessions(unused_since_slot=1))
    assert books.apply(2, expire, SessionsExpired(1)) is None
    assert books.apply(3, request(1, 1), EXPIRED) is None
    assert books.apply(3, request(2, 1), ANSWER) is None
    assert books.apply(4, expire, SessionsExpired(1)), "there is none left that was unused since"


@pytest.mark.parametrize("result", [SessionOpened(1), EXPIRED])
def test_a_new_session_is_one_that_never_was(books: SessionModel, result: Result) -> None:
    assert books.apply(1, OPEN, result)


def test_the_judge_holds_answers_against_the_books(judge: StateChecker) -> None:
    """L12: a replica that refuses what it must answer, in the first slot that shows it."""
    judge._check_responses(N1, Slot(0), CommandBatch(entries=[OPEN, request(1, 1)]), [SessionOpened(1), ANSWER])
    with pytest.raises(CheckFailed, match="Exactly once: slot 1: request"):
        judge._check_responses(N1, Slot(1), CommandBatch(entries=[request(1, 1)]), [FORGOTTEN])


def test_doubt_that_the_session_could_lift(judge: StateChecker) -> None:
    """L12: a client that waits is told what came of its write as long as the session knows."""
    judge._check_responses(N1, Slot(0), CommandBatch(entries=[OPEN, request(1, 1)]), [SessionOpened(1), ANSWER])
    judge.on_unknown_outcome(N1, request(2, 1))
    with pytest.raises(CheckFailed, match="Exactly once"):
        judge.on_unknown_outcome(N1, request(1, 1))


def test_a_read_that_joins_a_confirmation_under_way(judge: StateChecker) -> None:
    """L7: somebody must be asked who leads after the read came."""
    judge.on_confirm_requested(N1, ReadId(1))
    judge.on_read_request(N2, 1)
    judge.on_read_request(N2, 2)
    judge.on_confirm_requested(N1, ReadId(2))
    judge.on_confirmed(N1, ReadId(1))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        judge.on_read_allowed(N2, 1, applied_end=0)
    judge.on_confirmed(N1, ReadId(2))
    judge.on_read_allowed(N2, 2, applied_end=0)


def test_a_state_that_keeps_too_much(judge: StateChecker) -> None:
    """L13: more sessions or answers than the limits allow, and answers of sessions that are gone."""
    world = World(1, WorldConfig())
    file = StateFile(world.rng("state file"), checkpoint_chance=0.0)
    file.read_progress(Limits())
    assert not file.exceeded_limits(LIMITS)
    SESSIONS.write(file.connection, [(id_, 0, 3, 0, b"") for id_ in (1, 2)])
    RESPONSES.write(file.connection, [(*one, "put", 1, 0, b"") for one in ((1, 1), (1, 2), (2, 1))])
    assert not file.exceeded_limits(LIMITS)
    SESSIONS.write(file.connection, [(3, 0, 3, 0, b"")])
    RESPONSES.write(file.connection, [(*one, "put", 1, 0, b"") for one in ((1, 3), (4, 1))])
    found = file.exceeded_limits(LIMITS)
    assert found == ["sessions: 3", "answers of one session: 3", "answers of no session: 1"]
    start: dict[str, Any] = {"applied_end": 0, "state_hash": b"", "power_lost": False, "beyond": []}
    with pytest.raises(CheckFailed, match="Bounded resources"):
        judge.on_start(N1, **start, exceeded_limits=found)


def test_what_a_node_owes_its_clients() -> None:
    """Requests count from when the replica took them until they are settled, whether or not a client still waits."""
    world = start_world()
    leader = elect(world)
    for other in world.node_ids:
        if other != leader:
            world.crash(other)
    asked = [send(world, leader, Put(b"k", b"1"), timeout_s=0.01), send(world, leader, Range(b"k"), timeout_s=0.01)]
    assert world.run_until(lambda: all(one.replies for one in asked), within_s=1.0)
    assert world.processes[leader].pending_requests
    for other in world.node_ids:
        if other != leader:
            world.restart(other)
    assert world.run_until(lambda: not world.processes[leader].pending_requests, within_s=world.config.liveness_bound_s)
