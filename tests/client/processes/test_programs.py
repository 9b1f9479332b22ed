"""The client with fork, multiprocessing and gevent, at exit, and over many calls. The scenarios are in programs.py."""

import subprocess
import sys

import pytest

from tests.client.processes import programs

pytestmark = pytest.mark.slow


def run(*arguments: str) -> str:
    command = [sys.executable, "-W", "error", programs.__file__, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    return result.stdout


@pytest.mark.long
@pytest.mark.parametrize("name", programs.SCENARIOS)
def test_scenario(client, name):
    run(name, *client.endpoints)


@pytest.mark.long
@pytest.mark.parametrize("calls", [40_000, pytest.param(200_000, marks=pytest.mark.release("scale"))])
def test_memory_is_flat(client, calls):
    grown_bytes, grown_objects = map(int, run("measure_memory", *client.endpoints, str(calls)).split())
    print(f"{calls} calls: {grown_bytes} bytes, {grown_objects} objects")
    assert grown_bytes < 3 << 20
    assert grown_objects < 1_000
