"""After `arm("NAME=COUNT")`, the process kills itself when it has called `failpoint("NAME")` COUNT times."""

import signal
import subprocess
import sys

import pytest

from kvstore.system.failpoints import arm

PROGRAM = """
import sys
from kvstore.system.failpoints import arm, failpoint
arm(sys.argv[1])
for hit in range(1, 6):
    print(hit, flush=True)
    failpoint("log_write.after")
    failpoint("send.before")
"""


def run_program(setting: str) -> tuple[int, list[str]]:
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, setting], capture_output=True, text=True, check=False, timeout=60
    )
    return result.returncode, result.stdout.split()


def test_process_is_killed_at_nth_hit() -> None:
    assert run_program("log_write.after=3") == (-signal.SIGKILL, ["1", "2", "3"])


def test_earliest_failpoint_wins() -> None:
    assert run_program("log_write.after=3, send.before=2") == (-signal.SIGKILL, ["1", "2"])


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["", "apply.after=1", "log_write.after=6"])
def test_unreached_failpoint_has_no_effect(setting: str) -> None:
    assert run_program(setting) == (0, ["1", "2", "3", "4", "5"])


@pytest.mark.parametrize(
    "text", ["log_write", "log_write.after", "log_write.after=", "log_write.after=x", "log_write.after=0", "=1", "x=1"]
)
def test_invalid_setting_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=f"KV_FAILPOINTS: '{text}' is not NAME=COUNT"):
        arm(text)
