"""The scripts of `kv-sim run` produce the protocol behavior that they are meant to show, across seeds.

In `run_write_rounds`, each proposer submits one write per round, for its client alice, bob or carol. These rounds
are unrelated to the round number in a ballot.
"""

import re
from collections import Counter

import pytest
from kvsim import FaultKind
from kvsim.cli.run import RunResult

from tests.seeds import seeds
from tests.sim.cli.helpers import run_scenario, run_write_rounds

each_seed = pytest.mark.parametrize("seed", [1, 2, 3])


def run_to_convergence(name: str, seed: int) -> RunResult:
    """Run a scenario and check that all nodes end with the same log and state."""
    result, world, _ = run_scenario(name, seed)
    # Each row of the log is a slot, and `decided_by` lists the nodes that know it to be decided.
    assert {row.decided_by for row in result.log} == {(1, 2, 3)}
    assert len({machine.store.state_hash for machine in world.machines.values()}) == 1
    return result


def list_commands(result: RunResult) -> list[str]:
    """Return the decided commands, except the "open session" with which a node sets up retry deduplication."""
    return [command for row in result.log for command in row.value.split(", ") if command != "open session"]


@each_seed
def test_clean_run_needs_one_phase_one(seed: int) -> None:
    result = run_to_convergence("clean", seed)
    assert list_commands(result) == ["put x=1", "put x=2"]
    assert len(result.leader_ballots) == 1
    # The two puts and the "open session" command take one slot each.
    assert (result.messages["Prepare"], result.messages["Accept"]) == (2, 2 * 3), "two followers, three slots"


@pytest.mark.slow
@each_seed
def test_reconfiguration_replaces_the_leader_step_by_step(seed: int) -> None:
    result, world, _ = run_scenario("reconfiguration", seed)
    steps = [command for command in list_commands(result) if command != "no-op"]
    # Each "voters" command lists the node ids of a new configuration, with + before a non-voting member.
    assert steps == ["voters 1 2 3 +4", "voters 1 2 3 4", "voters 2 3 4 +1", "voters 2 3 4", "put x=1"]
    assert world.up_nodes == [2, 3, 4]


@each_seed
def test_duel_decides_both_values(seed: int) -> None:
    """In this scenario, two nodes compete for leadership, each with a write of its own."""
    result = run_to_convergence("duel", seed)
    assert any("Accept " in line and "rejects" in line for line in result.trace)
    assert set(list_commands(result)) == {"put x=2", "put x=3"}


@each_seed
def test_new_leader_recovers_accepted_value(seed: int) -> None:
    result = run_to_convergence("leader-crash", seed)
    assert list_commands(result) == ["put x=1"]
    assert len(result.leader_ballots) >= 2
    assert any("alice" in line and "outcome unknown" in line for line in result.trace)


@pytest.mark.slow
@each_seed
def test_highest_ballot_value_is_adopted(seed: int) -> None:
    result = run_to_convergence("adoption", seed)
    # Alice's value was accepted first, in ballot 1.1 (round 1 of node 1).
    assert any("accepts slot 3 at 1.1" in line for line in result.trace)
    assert list_commands(result) == ["put x=bob"]


@each_seed
def test_single_value_is_chosen_once_by_the_two_phases_alone(seed: int) -> None:
    result = run_scenario("single-value", seed).result
    assert [(row.slot, row.value, row.ballot) for row in result.log] == [(0, "put x=blue", "1.3")]
    assert set(result.messages) == {"Prepare", "Promise", "Accept", "Accepted", "Nack"}


@pytest.mark.slow
@each_seed
def test_gap_is_filled_with_noop(seed: int) -> None:
    assert list_commands(run_to_convergence("gap", seed)) == ["no-op", "put y=2"]


@each_seed
def test_only_majority_decides_during_partition(seed: int) -> None:
    result = run_to_convergence("partition", seed)
    assert list_commands(result)[0] == "put x=majority"
    during, after = "\n".join(result.trace).split("The partition heals")
    assert "→ bob      OK" in during
    assert "1 applies" not in during, "node 1 is in the minority"
    assert "→ alice    OK" in after


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 5])
def test_vote_that_is_marked_as_choosing_completes_the_quorum_in_the_printed_order(nodes: int) -> None:
    trace = "\n".join(run_write_rounds(rounds=20, seed=1, nodes=nodes).result.trace)
    votes: Counter[str] = Counter()
    for proposal, mark in re.findall(r"accepts (slot \d+ at [\d.]+)( \(chosen\))?", trace):
        votes[proposal] += 1
        assert bool(mark) == (votes[proposal] == nodes // 2 + 1), proposal
    assert len(votes) > 20


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 15])
def test_no_node_appears_to_break_its_promise_in_the_printed_order(seed: int) -> None:
    for run in (run_scenario("duel", seed), run_write_rounds(rounds=4, proposers=3, seed=seed)):
        promised: dict[str, tuple[int, int]] = {}
        for line in run.result.trace:
            for verb, round_number, proposer in re.findall(r"(promises|accepts slot \d+ at) (\d+)\.(\d+)", line):
                _time, sender, arrow, receiver, *_ = line.split()
                node = receiver if arrow == "→" else sender
                ballot = (int(round_number), int(proposer))
                assert ballot >= promised.get(node, ballot), line
                if verb == "promises":
                    promised[node] = ballot
        assert len(promised) == 3


def test_single_proposer_uses_one_slot_per_round() -> None:
    result = run_write_rounds(rounds=6, seed=1, nodes=5).result
    assert list_commands(result) == [f"put round{n}=alice" for n in range(1, 7)]
    assert {row.ballot for row in result.log} == set(result.leader_ballots)
    assert result.messages["Accept"] == 4 * 7, "four followers; six puts and 'open session'"
    assert result.messages["Prepare"] <= 8, "at most two nodes campaign at startup"
    assert result.acknowledged_writes == 6


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 6))
def test_competing_proposers_all_commit(seed: int) -> None:
    result = run_write_rounds(rounds=3, proposers=3, seed=seed).result
    expected = {f"put round{n}={client}" for n in (1, 2, 3) for client in ("alice", "bob", "carol")}
    assert set(list_commands(result)) - {"no-op"} == expected
    assert len(result.leader_ballots) >= 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds([1, 2, 3], "simulator", per_run=20))
def test_rounds_converge_after_faults(seed: int) -> None:
    result, world, _ = run_write_rounds(rounds=5, proposers=1 + seed % 3, faults=tuple(FaultKind), seed=seed)
    assert result.log
    assert all(set(row.decided_by) >= set(world.members()) for row in result.log)


@pytest.mark.long
@pytest.mark.parametrize("kind", FaultKind)
def test_only_selected_fault_is_injected(kind: FaultKind) -> None:
    result = run_write_rounds(rounds=6, faults=(kind,), seed=2).result
    assert set(result.faults) == {kind.value}
    assert any(f"fault        {kind.value}" in line for line in result.trace)
