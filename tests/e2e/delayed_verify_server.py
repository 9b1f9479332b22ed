"""Runs `kv-server`, but blocks the verification of state.db while the data directory has a file named `hold`."""

from math import inf
from pathlib import Path

from kvstore import integrity
from kvstore.cli.server import main
from kvstore.devcluster.state import wait_until

check_database = integrity._check_database


def check_after_hold(state: Path) -> None:
    wait_until(lambda: not state.with_name("hold").exists(), timeout_s=inf)
    check_database(state)


integrity._check_database = check_after_hold
main()
