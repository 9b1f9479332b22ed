"""The tests see nothing of the user's environment, and `make test` says where it cannot run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.environment import DEAD_PROXY

ROOT = Path(__file__).parents[1]

PROBE = """
import os, pathlib, time
from tests.environment import USER_ENVIRONMENT

AT_IMPORT = dict(os.environ)

def test_probe():
    assert not {"http_proxy", "KV_USER", "ANY_OTHER"} & {*AT_IMPORT, *os.environ}
    assert not list(pathlib.Path.home().iterdir())
    assert (os.umask(0o022), time.timezone) == (0o022, 0)
    assert USER_ENVIRONMENT["KV_USER"] == "ada"
"""

LEAK = """
import gc, socket, pytest

@pytest.mark.parametrize("error", [TimeoutError, pytest.fail.Exception])
def test_that_fails(error):
    cycle = [socket.socket()]
    cycle.append(cycle)
    raise error

def test_that_follows():
    gc.collect()
"""


@pytest.mark.slow
def test_socket_that_a_failed_test_leaves_open_fails_no_other(tmp_path):
    (tmp_path / "test_leak.py").write_text(LEAK)
    command = [sys.executable, "-m", "pytest", "-W", "error", "-p", "tests.conftest", tmp_path]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    assert "2 failed, 1 passed in" in output, output


@pytest.mark.long
@pytest.mark.parametrize("workers", ["0", "1"])
def test_settings_of_the_user_reach_no_test(tmp_path, workers):
    (tmp_path / "test_probe.py").write_text(PROBE)
    settings = {"KV_USER": "ada", "ANY_OTHER": "1", "HOME": str(tmp_path), "TZ": "NPT-5:45"}
    command = [sys.executable, "-m", "pytest", "-n", workers, "-p", "tests.conftest", tmp_path]
    subprocess.run(command, cwd=ROOT, env=os.environ | DEAD_PROXY | settings, umask=0o077, check=True)


@pytest.mark.needs("make")
def test_make_test_stops_with_one_line_on_another_system(tmp_path, monkeypatch):
    uname = tmp_path / "uname"
    uname.write_text("#!/bin/sh\necho Darwin\n")
    uname.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    make = subprocess.run(["make", "--dry-run", "test"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (make.returncode, make.stdout) == (2, "")
    (line,) = make.stderr.splitlines()
    assert "Linux" in line
