"""The session model and the request checks of `StateChecker`. `SessionModel.apply` returns an error or None."""

from random import Random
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
from kvstore.state.checksums import RESPONSES, SESSIONS
from kvstore.state.errors import ResponseEvicted, SessionExpired
from kvstore.state.results import Rejection, Result, SessionOpened, SessionsExpired
from kvstore.state.validation import Limits
from tests.sim.helpers import elect, send, start_world, wait

N1, N2, N3 = NODES = (NodeId(1), NodeId(2), NodeId(3))
LIMITS = Limits(sessions_max=2, responses_per_session_max=2, response_bytes_per_session_max=100)
OPEN = Entry(open_session=OpenSession())
RESPONSE = PutResponse()
EXPIRED = Rejection.from_error(SessionExpired(1))
EVICTED = Rejection.from_error(ResponseEvicted(session=1, sequence=1, floor=1))
LARGE = DeleteRangeResponse()
LARGE.prev_kvs.add(value=bytes(60))


def request(session: int, sequence: int, *, acknowledged_below: int = 0) -> Entry:
    return Entry(session=session, sequence=sequence, acknowledged_below=acknowledged_below, put=PutRequest(key=b"k"))


@pytest.fixture
def model() -> SessionModel:
    """A model in which session 1 is open."""
    model = SessionModel(LIMITS)
    assert model.apply(0, OPEN, SessionOpened(1)) is None
    return model


@pytest.fixture
def checker() -> StateChecker:
    tracker = InvariantTracker()
    first = Configuration(epoch=1, voters=NODES)
    consensus = ConsensusChecker(tracker, NODES, first, alpha=4, inflight_slots_max=2, elapsed_s=lambda _: 0.0)
    return StateChecker(tracker, NODES, consensus, LIMITS)


def test_new_and_retried_requests_must_complete(model: SessionModel) -> None:
    for sequence in (2, 1, 2, 1):
        assert model.apply(1, request(1, sequence), RESPONSE) is None
    for rejection in (EXPIRED, EVICTED):
        assert model.apply(1, request(1, 2), rejection)
        assert model.apply(1, request(1, 3), rejection)


def test_responses_are_evicted_at_count_limit(model: SessionModel) -> None:
    for sequence in (1, 2):
        assert model.apply(1, request(1, sequence), RESPONSE) is None
    assert model.apply(1, request(1, 1), EVICTED)
    assert model.apply(1, request(1, 3), RESPONSE) is None
    assert model.apply(1, request(1, 1), EVICTED) is None
    assert model.apply(1, request(1, 1), RESPONSE)


def test_acknowledged_responses_are_evicted(model: SessionModel) -> None:
    assert model.apply(1, request(1, 1), RESPONSE) is None
    assert model.apply(1, request(1, 2, acknowledged_below=2), RESPONSE) is None
    assert model.apply(1, request(1, 1), EVICTED) is None
    assert model.must_respond(1, 1), "a node must not acknowledge a request that is still pending"


def test_responses_are_evicted_at_size_limit(model: SessionModel) -> None:
    assert model.apply(1, request(1, 1), LARGE) is None
    assert model.apply(1, request(1, 1), LARGE) is None
    assert model.apply(1, request(1, 2), LARGE) is None
    assert model.apply(1, request(1, 1), EVICTED) is None
    assert model.apply(1, request(1, 2), LARGE) is None
    assert not model.must_respond(1, 1)
    assert model.must_respond(1, 2)


def test_least_recently_used_session_is_evicted(model: SessionModel) -> None:
    assert model.apply(1, OPEN, SessionOpened(2)) is None
    assert model.apply(2, request(1, 1), RESPONSE) is None
    assert model.apply(3, OPEN, SessionOpened(3)) is None
    assert model.apply(4, request(2, 1), EXPIRED) is None
    assert model.apply(4, request(1, 2), RESPONSE) is None
    assert model.apply(4, request(2, 1), RESPONSE), "an evicted session must reject requests"


def test_only_idle_sessions_expire(model: SessionModel) -> None:
    assert model.apply(1, OPEN, SessionOpened(2)) is None
    expire = Entry(expire_sessions=ExpireSessions(unused_since_slot=1))
    assert model.apply(2, expire, SessionsExpired(1)) is None
    assert model.apply(3, request(1, 1), EXPIRED) is None
    assert model.apply(3, request(2, 1), RESPONSE) is None
    assert model.apply(4, expire, SessionsExpired(1)), "no idle session is left"


@pytest.mark.parametrize("result", [SessionOpened(1), EXPIRED])
def test_new_session_needs_unused_id(model: SessionModel, result: Result) -> None:
    assert model.apply(1, OPEN, result)


def test_checker_detects_premature_eviction(checker: StateChecker) -> None:
    checker._check_responses(N1, Slot(0), CommandBatch(entries=[OPEN, request(1, 1)]), [SessionOpened(1), RESPONSE])
    with pytest.raises(CheckFailed, match="Exactly once: slot 1: request"):
        checker._check_responses(N1, Slot(1), CommandBatch(entries=[request(1, 1)]), [EVICTED])


def test_checker_detects_needless_unknown_outcome(checker: StateChecker) -> None:
    checker._check_responses(N1, Slot(0), CommandBatch(entries=[OPEN, request(1, 1)]), [SessionOpened(1), RESPONSE])
    checker.on_unknown_outcome(N1, request(2, 1))
    with pytest.raises(CheckFailed, match="Exactly once"):
        checker.on_unknown_outcome(N1, request(1, 1))


def test_checker_detects_read_joining_earlier_confirmation(checker: StateChecker) -> None:
    checker.on_confirm_requested(N1, ReadId(1))
    checker.on_read_request(N2, 1)
    checker.on_read_request(N2, 2)
    checker.on_confirm_requested(N1, ReadId(2))
    checker.on_confirmed(N1, ReadId(1))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        checker.on_read_allowed(N2, 1, applied_end=0)
    checker.on_confirmed(N1, ReadId(2))
    checker.on_read_allowed(N2, 2, applied_end=0)


def test_checker_detects_session_tables_over_limit(checker: StateChecker) -> None:
    file = StateFile(Random(1), checkpoint_chance=0.0)
    file.read_progress(Limits())
    assert not file.exceeded_limits(LIMITS)
    SESSIONS.write(file.connection, [(id_, 0, 3, 0, b"") for id_ in (1, 2)])
    RESPONSES.write(file.connection, [(*key, "put", 1, 0, b"") for key in ((1, 1), (1, 2), (2, 1))])
    assert not file.exceeded_limits(LIMITS)
    SESSIONS.write(file.connection, [(3, 0, 3, 0, b"")])
    RESPONSES.write(file.connection, [(*key, "put", 1, 0, b"") for key in ((1, 3), (4, 1))])
    found = file.exceeded_limits(LIMITS)
    assert found == ["sessions: 3", "responses per session: 3", "orphaned responses: 1"]
    start: dict[str, Any] = {"applied_end": 0, "state_hash": b"", "power_lost": False, "uncommitted_rows": []}
    with pytest.raises(CheckFailed, match="Bounded resources"):
        checker.on_start(N1, **start, exceeded_limits=found)


def test_abandoned_requests_stay_pending_until_resolved() -> None:
    world = start_world()
    leader = elect(world)
    for other in world.node_ids:
        if other != leader:
            world.crash(other)
    calls = [send(world, leader, Put(b"k", b"1"), timeout_s=0.01), send(world, leader, Range(b"k"), timeout_s=0.01)]
    assert world.run_until(lambda: all(request.replies for request in calls), within_s=1.0)
    assert world.processes[leader].pending_requests
    for other in world.node_ids:
        if other != leader:
            world.restart(other)
    wait(world, lambda: not world.processes[leader].pending_requests)
