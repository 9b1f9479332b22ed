"""Runs `kv-client` for tests, in this process with captured streams or as a subprocess."""

import io
import os
import subprocess
import sys
from dataclasses import dataclass

import pytest
from kvcli.program import main

from tests.waiting import WAIT_S

COMMAND = [sys.executable, "-W", "error", "-m", "kvcli"]

TIMEOUTS = ("0.1", "3", "30")  # to try in turn: on a busy machine, a short one can expire before anything is sent


@dataclass(frozen=True)
class CliResult:
    code: int
    out: bytes
    err: str


class CliRunner:
    """Runs `kv-client` in this process when called. `environment` applies to every run."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **environment: str) -> None:
        self._monkeypatch = monkeypatch
        self.environment = {"KV_TIMEOUT": str(WAIT_S), **environment}

    def __call__(self, *arguments: str, stdin: bytes = b"") -> CliResult:
        out, err = io.BytesIO(), io.BytesIO()
        with self._monkeypatch.context() as patch:
            for name, value in {"COLUMNS": "120", **self.environment}.items():
                patch.setenv(name, value)
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
            patch.setattr(sys, "stdout", io.TextIOWrapper(out, write_through=True))
            patch.setattr(sys, "stderr", io.TextIOWrapper(err, write_through=True))
            with pytest.raises(SystemExit) as exit_:
                main(list(arguments), prog_name="kv-client")
            return CliResult(int(exit_.value.code or 0), out.getvalue(), err.getvalue().decode())

    def ok(self, *arguments: str, stdin: bytes = b"") -> bytes:
        """Run a command, assert that it succeeds, and return its stdout."""
        result = self(*arguments, stdin=stdin)
        assert (result.code, result.err) == (0, ""), result
        return result.out

    def run_process(self, *arguments: str | bytes, stdin: bytes = b"", stdout=subprocess.PIPE) -> CliResult:
        result = subprocess.run(
            [*COMMAND, *arguments],
            input=stdin,
            stdout=stdout,
            stderr=subprocess.PIPE,
            timeout=60,
            check=False,
            env={**os.environ, **self.environment},
        )
        return CliResult(result.returncode, result.stdout or b"", result.stderr.decode())


def error_line(err: str) -> str:
    """Assert that stderr is a single kv-client error line and return its message."""
    assert err.startswith("kv-client: "), err
    assert err.count("\n") == 1, err
    assert err.endswith("\n"), err
    return err.removeprefix("kv-client: ").rstrip("\n")
