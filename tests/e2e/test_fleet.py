"""Thousands of services on real nodes, through every fault of the `fleet` benchmark."""

from pathlib import Path

import pytest

from benchmarks.clusters import KvStoreCluster
from benchmarks.fleet.trial import FAULTS, Trial, run_trial
from benchmarks.harness import Harness, SharedClusters
from benchmarks.settings import FULL


@pytest.mark.release("fleet")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("trial", [Trial(services=4000), Trial(services=750, is_secure=True)], ids=["plain", "secure"])
def test_fleet_loses_no_lease(tmp_path: Path, trial: Trial) -> None:
    with SharedClusters() as shared, Harness(FULL, tmp_path, shared, show_progress=print) as harness:
        phases = run_trial(harness, KvStoreCluster, trial)

    losses = {name: phase["lost_leases"] for name, phase in phases.items()}
    assert losses == dict.fromkeys(["start", "idle", "change", *FAULTS], 0)
    assert phases["idle"]["slots_per_second"] < 15
