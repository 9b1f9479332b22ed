"""A seed fully determines a simulation, so that every failure can be replayed."""

import hashlib
import os
import subprocess
import sys
from math import inf

import pytest
from kvsim import InvariantViolation, Simulation, format_event

from kvstore.paxos.types import Payload
from tests.seeds import seeds

_PRINT_TRACE_DIGEST = """
import hashlib, sys
from kvsim import Simulation, format_event
simulation, digest = Simulation(int(sys.argv[1])), hashlib.sha256()
simulation.trace.subscribe(lambda event: digest.update(format_event(event).encode() + b"\\n"))
simulation.run()
print(digest.hexdigest())
"""


def _trace(seed: int, *, lines_max: float = inf) -> list[str]:
    simulation = Simulation(seed)
    lines: list[str] = []
    simulation.trace.subscribe(lambda event: lines.append(format_event(event)))
    while len(lines) < lines_max and simulation.step():
        pass
    simulation.world.cancel_tasks()  # or their cleanup would run in whichever test is running when they are collected
    return lines


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([1], "simulator"))
def test_trace_is_independent_of_process_and_hash_seed(seed: int) -> None:
    expected = hashlib.sha256("".join(f"{line}\n" for line in _trace(seed)).encode()).hexdigest()
    for hash_seed in ("0", "4711"):
        child = subprocess.run(
            [sys.executable, "-c", _PRINT_TRACE_DIGEST, str(seed)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=120,
        )
        assert child.stdout.strip() == expected


@pytest.mark.slow
def test_different_seeds_give_different_traces() -> None:
    assert _trace(3, lines_max=500) != _trace(4, lines_max=500)


@pytest.mark.long
def test_subscribers_do_not_affect_the_run() -> None:
    simulation = Simulation(5)
    simulation.trace.subscribe(format_event)
    assert simulation.run() == Simulation(5).run()


def test_violation_reports_seed_and_recent_events() -> None:
    simulation = Simulation(7)
    checker = simulation.world.consensus_checker
    while checker.decided_end < 10:
        simulation.step()
    checker.decided[checker.decided_end] = Payload(b"never proposed")  # as if another node had decided this
    with pytest.raises(InvariantViolation) as caught:
        simulation.run()
    violation = caught.value
    assert (violation.invariant, violation.seed) == ("Agreement", 7)
    assert violation.events
    text = str(violation)
    assert text.startswith("seed 7 violates Agreement (")
    assert format_event(violation.events[-1]) in text
