"""The step timer ends a mutant's endless loop, even if a garbage collection is due."""

import gc
import time

import pytest
from kvsim import World

from tests.mutants import seed_search
from tests.mutants.mutant import Edit, Mutant

LIMIT_S = 0.05


def test_interrupt_is_not_lost_in_a_garbage_collection_callback(monkeypatch: pytest.MonkeyPatch) -> None:
    def outlast_the_limit(_phase: str, _info: object) -> None:
        end = time.thread_time() + 2 * LIMIT_S
        while time.thread_time() < end:
            sum(range(10_000))  # the timer does not count time in system calls

    # Allocating makes a collection due. The loop is finite, so that a lost interrupt cannot hang the test.
    loop = "[[] for _ in range(50_000)]; [None for _ in range(10**8) if False]; raise SystemExit"
    monkeypatch.setattr(seed_search, "_STEP_S_MAX", LIMIT_S)
    with Mutant("loops", Edit(World.start, "machine.start()", loop)).activate():
        gc.callbacks.append(outlast_the_limit)
        try:
            detection = seed_search.find_seed(Mutant("no other change"), saved_seed=1, seeds=[])
        finally:
            gc.callbacks.remove(outlast_the_limit)

    assert detection == seed_search.Detection(1, "Liveness", "a step exceeded 0.05 s of CPU time")
    assert gc.isenabled()
