"""Jobs for each store's command-line client: kv-client for kvstore, and etcdctl for etcd."""

import asyncio
import os
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path

from benchmarks import BenchmarkError
from benchmarks.clusters import BaselineCluster, EtcdCluster
from benchmarks.interfaces.jobs import LONG_TTL_S, Job, Step, dataset
from benchmarks.load.workloads import Runner, check


class Shell:
    """Runs a command-line client against one node."""

    def __init__(self, program: str, endpoint: str) -> None:
        self._program = program
        self._command = [program, f"--endpoints={endpoint}"]

    async def run(self, arguments: str, stdin: str = "") -> bytes:
        """Run one command, and return its output."""
        return await _run([*self._command, *shlex.split(arguments)], stdin)

    async def run_script(self, lines: Sequence[str]) -> bytes:
        """Run several commands in the fastest way that the program offers, and return their output."""
        if _has_batch(self._program):
            return await self.run("batch", "".join(f"{line}\n" for line in lines))
        return await _run(["sh", "-ec", "\n".join(f"{shlex.join(self._command)} {line}" for line in lines)])


@asynccontextmanager
async def connect(runner: Runner, node_id: int) -> AsyncIterator[Shell]:
    if isinstance(runner.cluster, EtcdCluster):
        program = "etcdctl"
    else:
        sibling = runner.settings.baseline if isinstance(runner.cluster, BaselineCluster) else sys.executable
        program = str(Path(sibling).with_name("kv-client"))
    yield Shell(program, runner.cluster.endpoint(node_id))


@cache
def _has_batch(program: str) -> bool:
    """Return whether `program` has the command `batch`. etcdctl lacks it, and a baseline may."""
    return subprocess.run([program, "batch", "--help"], capture_output=True, check=False).returncode == 0


async def _run(command: Sequence[str], stdin: str = "") -> bytes:
    # The user's settings must not reach the programs. Python must be able to cache bytecode, as in an installation.
    ignored = ("KV_", "ETCDCTL_", "PYTHON")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
    result = await asyncio.to_thread(
        subprocess.run, command, input=stdin.encode(), capture_output=True, env=environment, check=False
    )
    if result.returncode:
        raise BenchmarkError(f"{shlex.join(command)[:200]} exited with {result.returncode}: {result.stderr!r}")
    return bytes(result.stdout)


def command(label: str, arguments: str, *, prints: bytes, stdin: str = "", revisions: int = 0) -> Job[Shell]:
    """Return a job that runs a command which both programs have, and whose output must contain `prints`."""

    async def prepare(_runner: Runner, _shells: object) -> Step[Shell]:
        async def step(shell: Shell) -> None:
            check(prints in await shell.run(arguments, stdin), arguments)

        return step

    return Job(label, prepare, revisions=revisions)


def get(label: str, keys: int) -> Job[Shell]:
    async def prepare(runner: Runner, _shells: object) -> Step[Shell]:
        data = await runner.write_missing_keys(dataset(min(keys, runner.settings.bulk_keys)))
        arguments = f"get {data.key(0).decode()}" if keys == 1 else f"get --prefix {data.prefix.decode()}"
        padding = data.value(b"")

        async def step(shell: Shell) -> None:
            check((await shell.run(arguments)).count(padding) == data.count, arguments)

        return step

    return Job(label, prepare)


def transaction(puts: int) -> Job[Shell]:
    lines = "".join(f"put {key.decode()} {value.decode()}\n" for key, value in dataset(puts).pairs().items())
    return command(f"`txn` of {puts} puts", "txn", stdin=f"\n{lines}\n\n", prints=b"SUCCESS", revisions=1)


def lease_grant() -> Job[Shell]:
    # The programs print the lease differently, so only the exit status shows the success.
    return command("`lease grant`", f"lease grant {LONG_TTL_S}", prints=b"\n")


def script(label: str, commands: int, *, is_writing: bool) -> Job[Shell]:
    async def prepare(runner: Runner, _shells: object) -> Step[Shell]:
        data = await runner.write_missing_keys(dataset(commands))
        pairs = [(key.decode(), value.decode()) for key, value in dataset(commands).pairs().items()]
        lines = [f"put {key} {value}" if is_writing else f"get {key}" for key, value in pairs]
        printed_by_each = b"OK\n" if is_writing else data.value(b"")

        async def step(shell: Shell) -> None:
            check((await shell.run_script(lines)).count(printed_by_each) == commands, "a script")

        return step

    return Job(label, prepare, revisions=commands if is_writing else 0)
