"""`put -`, `txn` and `user add` refuse input past their limits quickly, and within 1 GB of memory."""

import os
import shlex
import subprocess
import tracemalloc

import pytest
from kvcli.common import ExitCode
from kvclient import InvalidArgument

from tests.client.cli.runner import COMMAND, error_line
from tests.waiting import WAIT_S

MEMORY_KIB = 1 << 20
CPU_TIME_S = 5  # unlike the elapsed time, this does not depend on the machine's load


def run_limited(endpoint, producer, arguments):
    script = f"{producer} | (ulimit -v {MEMORY_KIB} -t {CPU_TIME_S}; exec {shlex.join(COMMAND)} {arguments})"
    environment = {**os.environ, "KV_ENDPOINTS": endpoint}
    return subprocess.run(
        ["bash", "-c", script], capture_output=True, text=True, env=environment, timeout=WAIT_S, check=False
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("producer", "arguments"),
    [
        ("yes", "put k -"),
        ("head -c 300000000 /dev/zero", "put k -"),
        ("yes", "txn"),
        ("true", "txn /dev/zero"),
        ("cat /dev/zero", "user add ada"),
        ("cat /dev/zero", "user passwd ada"),
        # These are within the limit of size.
        ("yes | head -c 30000000", "txn"),
        ("yes '' | head -c 30000000", "txn"),
        ("yes '#' | head -c 30000000", "txn"),
        ("(echo; yes a | tr '\\n' ' ' | head -c 30000000)", "txn"),
        ("yes 'value(' | tr -d '\\n' | head -c 30000000", "txn"),
        ("(printf 'mod(k) = '; yes 1 | tr -d '\\n' | head -c 30000000)", "txn"),
        ("(printf 'value(k) = \"'; yes | head -c 30000000)", "txn"),
    ],
)
def test_huge_input_is_refused_in_one_line(server, producer, arguments):
    result = run_limited(server.endpoint, producer, arguments)
    assert result.returncode == ExitCode.USAGE, result.stderr[-1000:]
    assert len(error_line(result.stderr)) < 1000


def test_library_refuses_a_huge_value_without_copying_it(connect, server):
    client = connect(server.endpoint)
    value = bytes(300_000_000)
    tracemalloc.start()
    try:
        with pytest.raises(InvalidArgument):
            client.put("k", value)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(value) / 10


def test_password_that_is_not_utf_8_is_refused(cli):
    result = cli("user", "add", "ada", stdin=b"s\xe9same\n")
    assert (result.code, "same" in error_line(result.err)) == (ExitCode.USAGE, False)
