"""Runs a server from a literal command line, with the functions that `LocalCluster` uses for its nodes."""

import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from kvstore.system import processes
from tests.e2e import fork_server
from tests.http_client import fetch_status_and_body
from tests.waiting import block_until


class Launcher:
    """At most one process at a time, which serves clients at `client_address`. Subclasses supply the command."""

    def __init__(self, log: Path, client_address: str) -> None:
        self.client_address = client_address
        self._log = log
        self._process: processes.Process | None = None

    @property
    def exit_status(self) -> int | None:
        """The exit status or the negated signal number, or None until the process has exited."""
        return processes.reap(self._process) if self._process else None

    @property
    def output(self) -> str:
        """What the current or last process has printed."""
        return processes.read_output(self._process).decode(errors="replace")

    def http(self, path: str, body: str | None = None) -> str:
        """Return the status code and the body of an HTTP request, or an empty string if nothing listens."""
        return fetch_status_and_body(f"http://{self.client_address}{path}", body)

    def wait_health_response(self, *texts: str, path: str = "/readyz") -> None:
        """Wait until the response of a health endpoint contains all `texts`."""

        def has_texts() -> bool:
            assert self.exit_status is None, "the node has exited"
            response = self.http(path)
            return all(text in response for text in texts)

        block_until(has_texts)

    def wait_for_output(self, text: str, *, count: int = 1) -> None:
        """Wait until the process has printed `text`. A thread writes the log, so a response can overtake its line."""
        block_until(lambda: self.output.count(text) >= count)

    def wait_voting(self) -> Self:
        """Wait until `/readyz` succeeds, which means that the node has caught up and votes."""
        self.wait_health_response("200 ok")
        return self

    def wait_exit(self, *, status: int) -> str:
        """Check that the process exits with `status`, and return its output."""
        assert fork_server.wait_exit(self._process) == status
        assert "Traceback" not in self.output
        return self.output

    def send_signal(self, signal_number: signal.Signals) -> None:
        processes.send_signal(self._process, signal_number)

    def stop(self, stop_signal: signal.Signals = signal.SIGTERM) -> None:
        """Send a signal, and check that the process exits cleanly."""
        self.send_signal(stop_signal)
        self.wait_exit(status=0)

    def kill(self) -> None:
        if self._process is not None:
            processes.stop([self._process], timeout_s=0)

    def close(self) -> None:
        """Kill the process, and print the end of its output for pytest's failure report."""
        self.kill()
        if self._process is not None:
            print(f"--- {self._log.name}", *self.output.splitlines()[-20:], sep="\n")

    def _spawn(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self.kill()
        self._process = fork_server.spawn(command, log=self._log, environment=environment)
