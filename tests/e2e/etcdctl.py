"""Runs etcd's command-line client. Mark tests that use it with `needs("etcdctl")`."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.waiting import WAIT_S


class Etcdctl:
    """Runs etcdctl commands against fixed endpoints."""

    def __init__(self, *endpoints: str) -> None:
        timeouts = ("--command-timeout=30s", "--dial-timeout=30s")  # the latter also limits the login of `--user`
        self._command = ["env", "ETCDCTL_API=3", "etcdctl", *timeouts, "--endpoints", ",".join(endpoints)]

    def __call__(self, *arguments: str, stdin: str | None = None, fails: bool = False) -> str:
        """Run a command. Return its output or, if it is expected to fail, its last error line."""
        result = self.run(*arguments, stdin=stdin)
        assert (result.returncode != 0) is fails, f"{' '.join(arguments)}: {result.stdout}{result.stderr}"
        return result.stderr.splitlines()[-1] if fails else result.stdout

    def run(self, *arguments: str, stdin: str | None = None) -> "subprocess.CompletedProcess[str]":
        command = [*self._command, *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=WAIT_S, check=False)

    @contextmanager
    def stream(self, *arguments: str) -> Iterator[Callable[[], str]]:
        """Run a long-lived command such as `watch`, and yield a function that reads its next output line."""
        with subprocess.Popen([*self._command, *arguments], stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            try:
                yield process.stdout.readline
            finally:
                process.terminate()
