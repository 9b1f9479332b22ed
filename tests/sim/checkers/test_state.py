"""The simulator's checks of sessions and reads.

`SessionModel.apply(slot, entry, result)` returns an error message if a replica should not have produced `result`, and
None otherwise. `must_know_outcome` returns whether it would be a violation for a node to answer a request with
"outcome unknown". A `world` is a whole simulated cluster.
"""

from dataclasses import replace
from random import Random
from typing import Any

import pytest
from kvproto.command_pb2 import CommandBatch, Entry, ExpireRetrySessions, OpenRetrySession
from kvproto.etcd.rpc_pb2 import DeleteRangeResponse, PutRequest, PutResponse
from kvsim import InvariantViolation
from kvsim.checkers.invariants import CheckFailed, InvariantTracker
from kvsim.checkers.sessions import SessionModel
from kvsim.checkers.state import StateChecker
from kvsim.engine.state_file import StateFile
from kvsim.linearizability.model import Put, Range

from kvstore.paxos.types import ReadId, Slot
from kvstore.state.database.tables import RESPONSES, RETRY_SESSIONS
from kvstore.state.errors import ResponseEvicted, RetrySessionExpired
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.results import Rejection, Result, RetrySessionOpened, RetrySessionsExpired
from tests.sim.checkers.harness import NODE_1, NODE_2, NODES, CheckerHarness
from tests.sim.helpers import read, send, start_world, wait, wait_for_election, write

LIMITS = StateLimits(sessions_max=2, responses_per_session_max=2, response_bytes_per_session_max=100)
OPEN_SESSION = Entry(open_session=OpenRetrySession())
RESPONSE = PutResponse()
EXPIRED = Rejection.from_error(RetrySessionExpired(1))
EVICTED = Rejection.from_error(ResponseEvicted(session=1, sequence=1, evicted_through=1))
LARGE_RESPONSE = DeleteRangeResponse()
LARGE_RESPONSE.prev_kvs.add(value=bytes(60))  # Two of these exceed the size limit.


def request(session: int, sequence: int, *, acknowledged_below: int = 0) -> Entry:
    """Return a put from a client that has received the responses to all sequences below `acknowledged_below`."""
    return Entry(session=session, sequence=sequence, acknowledged_below=acknowledged_below, put=PutRequest(key=b"k"))


@pytest.fixture
def model() -> SessionModel:
    """A model in which session 1 is open."""
    model = SessionModel(LIMITS)
    assert model.apply(0, OPEN_SESSION, RetrySessionOpened(session=1)) is None
    return model


@pytest.fixture
def checker() -> StateChecker:
    return StateChecker(InvariantTracker(), NODES, CheckerHarness().consensus, LIMITS)


def test_new_and_retried_requests_must_complete(model: SessionModel) -> None:
    for sequence in (2, 1, 2, 1):
        assert model.apply(1, request(session=1, sequence=sequence), RESPONSE) is None
    for rejection in (EXPIRED, EVICTED):
        assert model.apply(1, request(session=1, sequence=2), rejection) is not None
        assert model.apply(1, request(session=1, sequence=3), rejection) is not None


def test_responses_are_evicted_at_count_limit(model: SessionModel) -> None:
    for sequence in (1, 2):
        assert model.apply(1, request(session=1, sequence=sequence), RESPONSE) is None
    assert model.apply(1, request(session=1, sequence=1), EVICTED) is not None
    assert model.apply(1, request(session=1, sequence=3), RESPONSE) is None
    assert model.apply(1, request(session=1, sequence=1), EVICTED) is None
    assert model.apply(1, request(session=1, sequence=1), RESPONSE) is not None


def test_acknowledged_responses_are_evicted(model: SessionModel) -> None:
    assert model.apply(1, request(session=1, sequence=1), RESPONSE) is None
    assert model.apply(1, request(session=1, sequence=2, acknowledged_below=2), RESPONSE) is None
    assert model.apply(1, request(session=1, sequence=1), EVICTED) is None
    # Reporting an unknown outcome would still be a violation: only a response that has already been received may be
    # acknowledged, so no node can be waiting for this one.
    assert model.must_know_outcome(session=1, sequence=1)


def test_responses_are_evicted_at_size_limit(model: SessionModel) -> None:
    assert model.apply(1, request(session=1, sequence=1), LARGE_RESPONSE) is None
    assert model.apply(1, request(session=1, sequence=1), LARGE_RESPONSE) is None
    assert model.apply(1, request(session=1, sequence=2), LARGE_RESPONSE) is None
    assert model.apply(1, request(session=1, sequence=1), EVICTED) is None
    assert model.apply(1, request(session=1, sequence=2), LARGE_RESPONSE) is None
    assert not model.must_know_outcome(session=1, sequence=1)
    assert model.must_know_outcome(session=1, sequence=2)


def test_least_recently_used_session_is_evicted(model: SessionModel) -> None:
    assert model.apply(1, OPEN_SESSION, RetrySessionOpened(session=2)) is None
    assert model.apply(2, request(session=1, sequence=1), RESPONSE) is None
    assert model.apply(3, OPEN_SESSION, RetrySessionOpened(session=3)) is None
    assert model.apply(4, request(session=2, sequence=1), EXPIRED) is None
    assert model.apply(4, request(session=1, sequence=2), RESPONSE) is None
    assert model.apply(4, request(session=2, sequence=1), RESPONSE) is not None, (
        "an evicted session must reject requests"
    )


def test_only_idle_sessions_expire(model: SessionModel) -> None:
    assert model.apply(1, OPEN_SESSION, RetrySessionOpened(session=2)) is None
    expire = Entry(expire_sessions=ExpireRetrySessions(unused_since_slot=1))
    assert model.apply(2, expire, RetrySessionsExpired(1)) is None, "one session is idle"
    assert model.apply(3, request(session=1, sequence=1), EXPIRED) is None
    assert model.apply(3, request(session=2, sequence=1), RESPONSE) is None
    assert model.apply(4, expire, RetrySessionsExpired(1)) is not None, "no idle session is left"


@pytest.mark.parametrize("result", [RetrySessionOpened(session=1), EXPIRED])
def test_new_session_needs_unused_id(model: SessionModel, result: Result) -> None:
    assert model.apply(1, OPEN_SESSION, result) is not None


def apply_first_request(checker: StateChecker) -> None:
    batch = CommandBatch(entries=[OPEN_SESSION, request(session=1, sequence=1)])
    checker._check_responses(NODE_1, Slot(0), batch, [RetrySessionOpened(session=1), RESPONSE])


def test_checker_detects_premature_eviction(checker: StateChecker) -> None:
    apply_first_request(checker)
    with pytest.raises(CheckFailed, match="Exactly once: slot 1: request"):
        checker._check_responses(NODE_1, Slot(1), CommandBatch(entries=[request(session=1, sequence=1)]), [EVICTED])


def test_checker_detects_needless_unknown_outcome(checker: StateChecker) -> None:
    """A node may report an unknown outcome if the session does not exist, but not while the response is cached."""
    apply_first_request(checker)
    checker.on_unknown_outcome(NODE_1, request(session=2, sequence=1))
    with pytest.raises(CheckFailed, match="Exactly once"):
        checker.on_unknown_outcome(NODE_1, request(session=1, sequence=1))


def test_checker_detects_read_joining_earlier_confirmation(checker: StateChecker) -> None:
    """A read needs a confirmation of leadership (a read index round) that began after the read arrived.

    `on_read_allowed` reports that a node serves a read after applying the slots below `applied_end`.
    """
    checker.on_read_index_requested(NODE_1, ReadId(1))
    checker.on_read_request(NODE_2, request_id=1)
    checker.on_read_request(NODE_2, request_id=2)
    checker.on_read_index_requested(NODE_1, ReadId(2))
    checker.on_read_index_confirmed(NODE_1, ReadId(1))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        checker.on_read_allowed(NODE_2, request_id=1, applied_end=0)
    checker.on_read_index_confirmed(NODE_1, ReadId(2))
    checker.on_read_allowed(NODE_2, request_id=2, applied_end=0)


def test_checker_detects_session_tables_over_limit(checker: StateChecker) -> None:
    file = StateFile(Random(1), checkpoint_chance=0.0)
    file.read_progress(StateLimits())  # called only because it creates the tables
    assert not file.exceeded_limits(LIMITS)
    # Only the leading key columns matter: the id of a session, and the (session, sequence) of a response.
    RETRY_SESSIONS.write(file.connection, [(id_, 0, 3, 0, b"") for id_ in (1, 2)])
    RESPONSES.write(file.connection, [(*key, "put", 1, 0, b"") for key in ((1, 1), (1, 2), (2, 1))])
    assert not file.exceeded_limits(LIMITS)
    RETRY_SESSIONS.write(file.connection, [(id_, 0, 3, 0, b"") for id_ in (3, 5)])
    RESPONSES.write(file.connection, [(*key, "put", 1, 0, b"") for key in ((1, 3), (4, 1))])
    found = file.exceeded_limits(LIMITS)
    assert found == ["sessions: 4", "responses per session: 3", "orphaned responses: 1"]
    # What a starting node finds in an empty database. These values pass the other checks of `on_start`.
    start: dict[str, Any] = {"applied_end": 0, "state_hash": b"", "power_lost": False, "rows_from_unapplied_slots": []}
    with pytest.raises(CheckFailed, match="Bounded resources"):
        checker.on_start(NODE_1, **start, exceeded_limits=found)


@pytest.mark.parametrize("wrong_revision", [1, 3], ids=["before the write", "in the future"])
def test_checker_detects_serializable_read_that_does_not_match_its_revision(wrong_revision: int) -> None:
    world = start_world()
    leader = wait_for_election(world)
    write(world, leader, b"k", b"v")
    read(world, leader, b"k", serializable=True)
    world.check_histories()
    (correct,) = world.serializable_reads
    world.serializable_reads.append(replace(correct, response=replace(correct.response, revision=wrong_revision)))
    with pytest.raises(InvariantViolation, match="serializable read"):
        world.check_histories()


def test_abandoned_requests_stay_pending_until_resolved() -> None:
    """The client times out while there is no quorum, but the node tracks the requests until the other nodes return."""
    world = start_world()
    leader = wait_for_election(world)
    for other in world.machine_ids:
        if other != leader:
            world.crash(other)
    calls = [send(world, leader, Put(b"k", b"1"), timeout_s=0.01), send(world, leader, Range(b"k"), timeout_s=0.01)]
    assert world.run_until(lambda: all(request.replies for request in calls), within_s=1.0)
    assert world.machines[leader].pending_requests
    for other in world.machine_ids:
        if other != leader:
            world.restart(other)
    wait(world, lambda: not world.machines[leader].pending_requests)
