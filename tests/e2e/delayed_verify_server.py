"""Runs `kv-server`, but blocks the verification of state.db while the data directory has a file named `hold`.

A starting node verifies the checksums in state.db, its key-value database, before it serves clients. A test creates
`hold` to keep the node in that phase.
"""

from math import inf
from pathlib import Path

from kvstore.cli.server import main
from kvstore.recovery import integrity
from kvstore.state.database.verification import Verification
from kvstore.system.processes import wait_until

verify_step = integrity._verify_step


def verify_once_released(state: Path, verification: Verification, rows_max: int) -> bool:
    wait_until(lambda: not state.with_name("hold").exists(), timeout_s=inf)
    return verify_step(state, verification, rows_max)


integrity._verify_step = verify_once_released
main()
