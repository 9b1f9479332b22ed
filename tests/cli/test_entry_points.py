"""The installed node commands exit with status 0 on a signal that arrives before the node has started."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import WAIT_S

# Runs an installed command, which sends itself a signal when it first imports the given package.
_SIGNALLED = """
import os, runpy, sys
package, number, *sys.argv = sys.argv[1:]
sys.addaudithook(lambda event, args: event == "import" and args[0] == package and os.kill(os.getpid(), int(number)))
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.long
@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("package", ["asyncio", "uvloop"])
@pytest.mark.parametrize("name", ["kv-server", "kvstore-etcd"])
def test_signal_during_imports(tmp_path: Path, name: str, package: str, stop_signal: signal.Signals) -> None:
    program = Path(sys.executable).with_name(name)
    command = [sys.executable, "-c", _SIGNALLED, package, str(stop_signal.value), str(program), "--version"]

    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=WAIT_S, check=False)

    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
