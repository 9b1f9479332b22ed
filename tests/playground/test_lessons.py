"""The challenges and scenarios. If a stored solution stops working, run `python -m tests.search challenges`."""

from dataclasses import replace

import pytest
from kvsim.cli.scenarios import SCENARIOS as SIMULATOR_SCENARIOS

from playground.explanations import Principle
from playground.lessons import CHALLENGES, SCENARIOS, expand, solution, with_every_rule
from playground.rules import Rule
from playground.run import Run
from tests.search.challenges import solve

DECIDED = {
    "single-value": ["blue"],
    "clean": ["red", "blue"],
    "leader-crash": ["red"],
    "adoption": ["blue"],
    "gap": ["no-op", "blue"],
    "duel": ["red"],
    "partition": ["blue"],
    "reconfiguration": ["acceptors 1 2 3 +4", "no-op", "acceptors 1 2 3 4", "no-op", "acceptors 2 3 4", "no-op", "red"],
}


@pytest.mark.parametrize("rule", Rule)
def test_solution_breaks_agreement_and_needs_each_of_its_moves(rule):
    setup, moves = CHALLENGES[rule].setup, solution(rule)
    assert setup.off == {rule}
    run = expand(setup, " ".join(moves))
    assert run.disagreement()
    assert ("are chosen" in run.violation()) == (rule is not Rule.MATCH), "that rule is about learning alone"
    assert Principle[rule.name] in {turn.explanation.principle for turn in run.turns}
    for index in range(len(moves)):
        assert not expand(setup, " ".join(moves[:index] + moves[index + 1 :])).disagreement()


@pytest.mark.parametrize("rule", [Rule.ADOPT, Rule.PROMISES, Rule.SYNC, Rule.SKIP])
def test_second_chosen_value_is_the_violation_before_any_node_learns_it(rule):
    setup, moves = CHALLENGES[rule].setup, solution(rule)
    run = expand(setup, " ".join(moves[:-1]))
    assert run.violation()
    assert not run.disagreement()
    assert not expand(setup, " ".join(moves[:-2])).violation()


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("rule", [Rule.SKIP, Rule.MATCH])
def test_challenge_about_the_log_starts_where_a_real_run_ends(rule, size):
    setup = replace(CHALLENGES[rule].setup, size=size)
    writes = " ".join(f"propose.3.{value} ..." for value in setup.decided)
    restarts = " ".join(f"crash.{node + 1} restart.{node + 1}" for node in range(size))
    start, real = Run(setup), expand(replace(setup, decided=()), f"campaign.3 ... {writes} {restarts}")
    assert len(start.chosen) > 1
    assert (start.decided, start.chosen, start.proposals) == (real.decided, real.chosen, real.proposals)
    assert [node.paxos.status() for node in start.nodes.values()] == [n.paxos.status() for n in real.nodes.values()]


@pytest.mark.parametrize("rule", Rule)
def test_solution_is_harmless_with_every_rule_on(rule):
    setup, moves = CHALLENGES[rule].setup, solution(rule)
    assert not expand(replace(setup, off=frozenset()), " ".join([*moves, "..."])).violation()
    run = with_every_rule(setup, moves)
    assert [move for move in run.moves if not move.startswith("sync")] == moves
    has_learned = any(turn.decided for turn in run.turns)
    assert has_learned == (rule is not Rule.MAJORITY), "only that solution delivers no message"
    run.play(iter(run.next_move, None))
    assert not run.violation()


@pytest.mark.parametrize(
    "rule",
    [pytest.param(rule, marks=() if rule is Rule.MAJORITY else pytest.mark.release("exhaustive")) for rule in Rule],
)
def test_search_finds_nothing_shorter(rule):
    assert len(solve(rule)) == len(solution(rule))


@pytest.mark.parametrize("name", SIMULATOR_SCENARIOS)
def test_scenario_ends_as_its_text_says(name):
    lesson = SCENARIOS[name]
    run = expand(lesson.setup, f"{lesson.prelude} {lesson.script}")
    assert [turn.move for turn in run.turns if turn.is_skipped] == []
    assert max(run.decided.values(), key=len) == DECIDED[name]
    assert list({each.slot: each.value for each in sorted(run.chosen)}.values()) == DECIDED[name]
    assert not run.violation()
