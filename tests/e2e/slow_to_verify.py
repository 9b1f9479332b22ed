"""``kv-server`` with a state that takes long to verify: as long as there is a file ``hold`` beside it."""

from math import inf
from pathlib import Path

from kvstore import integrity
from kvstore.cli.server import main
from kvstore.devcluster.state import wait_until

check_database = integrity._check_database


def check_when_let(state: Path) -> None:
    wait_until(lambda: not state.with_name("hold").exists(), timeout_s=inf)
    check_database(state)


integrity._check_database = check_when_let
main()
