"""Starts the project's commands by forking a process that has already imported them.

Importing takes nearly all of a node's start-up time, and the tests start hundreds of nodes. A forked command is
still a child of the test process with its own arguments, environment and output, so signals and exit statuses work as
usual. Forked nodes share a hash seed and their imports, which is why the tests of the quick start, of deployments and
of `kv-cluster` start the installed commands instead.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NoReturn

from kvstore.system import processes
from kvstore.system.processes import Process
from tests.waiting import WAIT_S

_MODULES = ("kvstore.cli.server", "kvstore.cli.etcd", "kvstore.cli.admin")
_PR_SET_CHILD_SUBREAPER = 36
_NETWORK = "/proc/thread-self/ns/net"
_HOST_NETWORK = os.readlink(_NETWORK)
_lock = threading.Lock()


def spawn(command: Sequence[object], *, log: Path, environment: Mapping[str, str]) -> Process:
    """Do what `processes.spawn` does, by forking if the command allows it."""
    command = [str(word) for word in command]
    if not _can_fork(command, environment):
        return processes.spawn(command, log=log, environment=environment)
    log.touch(mode=0o600)
    log_offset = log.stat().st_size
    return replace(_fork(command, environment, stdout=log, stderr=log), log=str(log), log_offset=log_offset)


def run(command: Sequence[object]) -> "subprocess.CompletedProcess[str]":
    """Run a command to its end, and return its exit status and output."""
    command = [str(word) for word in command]
    if not _can_fork(command, {}):
        return subprocess.run(
            command,
            capture_output=True,
            text=True,
            env=_inherited(),
            timeout=WAIT_S,
            check=False,
            start_new_session=True,
        )
    with tempfile.NamedTemporaryFile("r") as stdout, tempfile.NamedTemporaryFile("r") as stderr:
        process = _fork(command, {}, stdout=Path(stdout.name), stderr=Path(stderr.name))
        try:
            status = wait_exit(process)
        finally:
            processes.stop([process], timeout_s=0)
        return subprocess.CompletedProcess(command, status, stdout.read(), stderr.read())


def wait_exit(process: Process) -> int:
    """Return the exit status or the negated signal number."""
    assert processes.wait_until(lambda: processes.reap(process) is not None, timeout_s=WAIT_S), "it has not exited"
    return processes.reap(process)


def _can_fork(command: list[str], environment: Mapping[str, str]) -> bool:
    return (
        command[:2] == [sys.executable, "-m"]
        and command[2] in _MODULES
        # Others, such as LD_PRELOAD and PYTHONPATH, are read only when an interpreter starts.
        and all(name.startswith(("KV_", "ETCD_")) for name in environment)
        and os.readlink(_NETWORK) == _HOST_NETWORK
    )


def _inherited() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(("KV_", "ETCD_", "NOTIFY_"))}


def _fork(command: list[str], environment: Mapping[str, str], *, stdout: Path, stderr: Path) -> Process:
    request = {
        "command": command,
        "environment": {**_inherited(), **environment},
        "directory": os.getcwd(),
        "outputs": [str(stdout), str(stderr)],
    }
    with _lock:
        server = _server()
        # The server orphans the new process, and the kernel hands it to us. Other tests' orphans must still go to init.
        _adopt_orphans(enabled=True)
        try:
            print(json.dumps(request), file=server.stdin, flush=True)
            return processes.find_process(int(server.stdout.readline()))
        finally:
            _adopt_orphans(enabled=False)


def _adopt_orphans(*, enabled: bool) -> None:
    assert ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (enabled, 0, 0, 0))) == 0


@cache
def _server() -> "subprocess.Popen[str]":
    server = subprocess.Popen(
        [sys.executable, "-m", __name__],
        cwd=Path(__file__).parents[2],
        env=_inherited() | {"OPENBLAS_NUM_THREADS": "1"},  # sqlite-utils imports NumPy, which would start threads
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    atexit.register(server.communicate)
    return server


def _serve() -> None:
    """Answer each request with the pid of a new process that runs it."""
    for module in _MODULES:
        importlib.import_module(module)
    gc.freeze()  # or a child's first collection would copy every page
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread, so forking is unsafe"
    for line in sys.stdin:
        reader, writer = os.pipe()
        if (intermediate := os.fork()) == 0:
            os.setsid()
            if pid := os.fork():
                os.write(writer, b"%d" % pid)
                os._exit(0)
            os.close(reader)
            os.close(writer)
            _become(**json.loads(line))
        os.close(writer)
        os.waitpid(intermediate, 0)  # only now does the new process belong to the test process
        print(int(os.read(reader, 20)), flush=True)
        os.close(reader)


def _become(*, command: list[str], environment: dict[str, str], directory: str, outputs: list[str]) -> NoReturn:
    for number, path in enumerate((os.devnull, *outputs)):
        descriptor = os.open(path, os.O_RDWR | os.O_APPEND)
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.orig_argv, sys.argv = command, command[2:]  # a node restarts itself with `orig_argv`
    sys.exit(sys.modules[command[2]].main())


if __name__ == "__main__":
    _serve()
