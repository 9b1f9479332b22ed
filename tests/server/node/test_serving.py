"""Whether a node serves, for every combination of the facts that decide it."""

from itertools import product

import pytest

from kvstore.replica.leadership.health import HealthStatus, Serves
from kvstore.replica.leadership.member_state import Impairment
from kvstore.server.node.serving import NodeFacts, StartStep, serving_state

FETCHING, WAITING = StartStep("fetching a snapshot"), StartStep("waiting for node 2", is_blocked=True)
HEALTHY = HealthStatus()
STILL_NEEDED = HealthStatus((Impairment.SLOW_DISK,), "slow")
LOW_ON_SPACE = HealthStatus((Impairment.LOW_DISK_SPACE,), "low", has_stepped_aside=True)
NO_ROOM = HealthStatus((Impairment.NO_ROOM_FOR_SNAPSHOT,), "full", has_stepped_aside=True, serves=Serves.NOTHING)
STALLED = HealthStatus((Impairment.STALLED_STATE,), "stalled", has_stepped_aside=True, serves=Serves.WITHOUT_APPLYING)
EITHER = (False, True)
ALL_FACTS = [
    NodeFacts(*values)
    for values in product(
        (None, FETCHING, WAITING),
        EITHER,
        (None, "node 2 differs"),
        EITHER,
        EITHER,
        (HEALTHY, STILL_NEEDED, LOW_ON_SPACE, NO_ROOM, STALLED),
    )
]


def test_node_serves_only_without_any_obstacle() -> None:
    for facts in ALL_FACTS:
        has_obstacle = any((facts.start_step, facts.is_corrupt, facts.divergence, facts.is_leaving))
        assert (serving_state(facts).refusal is not None) == has_obstacle, facts


def test_only_a_node_that_serves_with_a_leader_and_has_not_stepped_aside_is_healthy() -> None:
    healthy = [facts for facts in ALL_FACTS if serving_state(facts).is_healthy]
    assert healthy == [NodeFacts(has_leader=True), NodeFacts(has_leader=True, health=STILL_NEEDED)]


def test_grpc_is_refused_only_where_clients_would_wait_in_vain() -> None:
    for facts in ALL_FACTS:
        assert serving_state(facts).refuses_grpc == (facts.health == NO_ROOM), facts


def test_calls_are_ended_only_if_their_data_may_be_wrong() -> None:
    for facts in ALL_FACTS:
        may_be_wrong = facts.is_corrupt or (facts.divergence is not None and facts.start_step is None)
        assert serving_state(facts).ends_calls == may_be_wrong, facts


def test_only_a_step_that_ends_by_itself_counts_as_starting() -> None:
    for facts in ALL_FACTS:
        assert serving_state(facts).is_starting == (facts.start_step == FETCHING and not facts.is_corrupt), facts


@pytest.mark.parametrize(
    ("facts", "change", "remaining"),
    [
        (NodeFacts(FETCHING, health=NO_ROOM), {"health": HEALTHY}, NodeFacts(FETCHING)),
        (NodeFacts(FETCHING, is_corrupt=True), {"start_step": None}, NodeFacts(is_corrupt=True)),
        (NodeFacts(divergence="differs", is_leaving=True), {"divergence": None}, NodeFacts(is_leaving=True)),
    ],
    ids=["room again during a fetch", "start ends in quarantine", "doubt ends during removal"],
)
def test_end_of_one_obstacle_leaves_the_other(facts: NodeFacts, change: dict, remaining: NodeFacts) -> None:
    state = serving_state(facts._replace(has_leader=True, **change))
    assert state.refusal is not None
    assert state == serving_state(remaining)
