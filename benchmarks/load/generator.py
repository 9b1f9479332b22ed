"""Runs load generators in worker subprocesses, one per client library, so that they do not compete for a GIL."""

import json
import select
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from benchmarks import ROOT, BenchmarkError, Json
from benchmarks.load.loops import ClientWorkload

_RESPONSE_TIMEOUT_S: Final = 120.0
_EXIT_TIMEOUT_S: Final = 20.0


class LoadGenerator:
    """A handle to a worker in `benchmarks.load.__main__`. Calls raise `BenchmarkError` if it exits or times out.

    Args:
        client: A client name from `benchmarks.load.clients`.
        endpoints: The cluster's client addresses.
        log_path: File for the subprocess's standard error.
    """

    def __init__(self, client: str, endpoints: Sequence[str], *, log_path: Path) -> None:
        self._client = client
        self._log_path = log_path
        command = [sys.executable, "-m", "benchmarks.load", client, *endpoints]
        with log_path.open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True, cwd=ROOT
            )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._requests, self._responses = self._process.stdin, self._process.stdout
        try:
            self._receive()  # The worker prints "ready" once it has started.
        except BaseException:
            self.close()
            raise

    def run(self, workload: ClientWorkload) -> Json:
        """Run a workload and return its throughput, latencies and errors."""
        try:
            print(json.dumps(asdict(workload)), file=self._requests, flush=True)
        except BrokenPipeError:
            raise self._make_error("exited") from None
        return dict(self._receive(workload.warmup_s + workload.seconds + _RESPONSE_TIMEOUT_S))

    def _receive(self, timeout_s: float = _RESPONSE_TIMEOUT_S) -> Any:
        """Wait for the result of the pending call."""
        if not select.select([self._responses], [], [], timeout_s)[0]:
            raise self._make_error(f"did not respond within {timeout_s:g} s")
        if not (line := self._responses.readline()):
            raise self._make_error("exited")
        return json.loads(line)

    def close(self) -> None:
        """Stop the subprocess. Safe to call more than once."""
        with suppress(BrokenPipeError):
            self._requests.close()
        try:
            self._process.wait(_EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._responses.close()

    def _make_error(self, problem: str) -> BenchmarkError:
        tail = self._log_path.read_text(errors="replace")[-2000:]
        return BenchmarkError(f"load generator {self._client} {problem}; end of its log:\n{tail}")
