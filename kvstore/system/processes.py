"""Starts, signals and polls node processes, for local clusters, embedded nodes and benchmarks.

This code runs inside applications and their tests. It avoids `time.monotonic` and `time.sleep`, which such tests often
replace with fakes.
"""

import os
import posix  # gevent replaces functions of `os` with ones that fail outside its main thread
import signal
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

import psutil
from kvcommon.addresses import split_address

from kvstore.system.platform import monotonic_clock

# Under an application server such as uWSGI, `sys.executable` is not an interpreter.
_IS_INTERPRETER: Final = Path(sys.executable or "").name.lower().startswith("python")
_PYTHON: Final = sys.executable if _IS_INTERPRETER else f"{sys.exec_prefix}/bin/python3.{sys.version_info.minor}"
KV_SERVER: Final = (_PYTHON, "-P", "-m", "kvstore.cli.server")  # -P: import nothing from the working directory

_NOT_INHERITED: Final = ("KV_", "ETCD_", "NOTIFY_SOCKET", "PYTHONOPTIMIZE")  # prefixes of environment variables
_POLL_INTERVAL_S: Final = 0.01
_KILL_TIMEOUT_S: Final = 60.0
_TAIL_LINES: Final = 8


@dataclass(frozen=True, slots=True)
class Process:
    """Identifies a process even if its pid is later reused, and can be saved to a file.

    The process need not be a child of this process.
    """

    pid: int
    # A hash of the pid and the start time.
    start_hash: str
    # The path of the file that receives the output, if `spawn` started the process.
    log: str = field(default="", compare=False)
    log_offset: int = field(default=0, compare=False)  # where this process's output starts in `log`


# The results of `reap`, kept because the kernel reports an exit status only once.
_exit_codes: dict[Process, int] = {}


def spawn(command: Sequence[str], *, log: Path, environment: Mapping[str, str], stdin: int | None = None) -> Process:
    """Start `command` in a new session, out of reach of the terminal's Ctrl-C, and append its output to `log`.

    The child gets `environment` and this process's environment variables, except the variables that would configure a
    node. The child inherits no file descriptor but `stdin`, so that it cannot keep an application's ports open.
    """
    ignored_prefixes = (*_NOT_INHERITED, "PYTHON") if sys.flags.ignore_environment else _NOT_INHERITED
    inherited_variables = {name: value for name, value in os.environ.items() if not name.startswith(ignored_prefixes)}
    log_offset = log.stat().st_size if log.exists() else 0

    # Unlike subprocess.Popen, posix_spawn leaves no object that must be waited for, and is safe with threads.
    start = partial(
        posix.posix_spawnp,
        command[0],
        list(command),
        {**inherited_variables, **environment},
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0) if stdin is None else (os.POSIX_SPAWN_DUP2, stdin, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
            *((os.POSIX_SPAWN_CLOSE, fd) for fd in _inheritable_descriptors()),
        ],
        setsigmask=[],
        setsigdef=[signal.SIGINT, signal.SIGTERM],
    )
    try:
        pid = start(setsid=True)
    # In conda's Python, `posix_spawnp` does not support `setsid`. Use a new process group instead, which also keeps
    # Ctrl-C from reaching the child.
    except NotImplementedError:
        pid = start(setpgroup=0)

    process = find_process(pid)
    assert process is not None, f"child process {pid} disappeared before it was reaped"
    return replace(process, log=str(log), log_offset=log_offset)


def import_environment() -> dict[str, str]:
    """Return the environment variables with which `KV_SERVER` finds the same modules as this process."""
    package_root = str(Path(__file__).parents[2])
    cwd = package_root
    with suppress(FileNotFoundError):  # the working directory has been deleted
        cwd = os.getcwd()
    paths = [os.path.normpath(os.path.join(cwd, entry)) for entry in sys.path if isinstance(entry, str)]

    # Put the application's own directories last in the node's module path. Otherwise a module of the application could
    # shadow a module of the same name that only the node imports.
    script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    application_paths = {os.path.dirname(os.path.join(cwd, script)), cwd} - {package_root}
    distinct_paths = dict.fromkeys([*paths, package_root])
    paths = sorted(distinct_paths, key=lambda path: path in application_paths)  # False sorts first

    environment = {"PYTHONPATH": os.pathsep.join(paths)}
    if sys.flags.no_user_site:
        environment["PYTHONNOUSERSITE"] = "1"
    return environment


def stop(processes: Collection[Process], *, timeout_s: float) -> list[Process]:
    """Stop running or paused processes with SIGTERM, and return those that needed SIGKILL after `timeout_s`.

    With a timeout of 0, they are killed at once.
    """

    def have_exited() -> bool:
        return not any(map(is_alive, processes))

    if timeout_s:
        for process in processes:
            send_signal(process, signal.SIGTERM)
            send_signal(process, signal.SIGCONT)
        wait_until(have_exited, timeout_s=timeout_s)
    killed = [process for process in processes if send_signal(process, signal.SIGKILL)]
    if not wait_until(have_exited, timeout_s=_KILL_TIMEOUT_S):
        raise TimeoutError(f"one of {killed} is alive {_KILL_TIMEOUT_S:g} s after SIGKILL")
    for process in processes:
        reap(process)
    return killed


def read_output(process: Process) -> bytes:
    """Return what a process from `spawn` has printed."""
    with suppress(FileNotFoundError), open(process.log, "rb") as file:
        file.seek(process.log_offset)
        return file.read()
    return b""


def output_tail(process: Process) -> str:
    """Return the last lines of `read_output`."""
    lines = read_output(process).decode(errors="replace").splitlines()
    return "\n".join(lines[-_TAIL_LINES:])


def http_get(endpoint: str, path: str, *, timeout_s: float, tls: ssl.SSLContext | None = None) -> str:
    """Send a GET request as `http_exchange` does, and return only the body of the response."""
    _, body = http_exchange(endpoint, path, timeout_s=timeout_s, tls=tls)
    return body


def http_exchange(endpoint: str, path: str, *, timeout_s: float, tls: ssl.SSLContext | None = None) -> tuple[str, str]:
    """Send a GET request to a node, and return the response's head (status line and headers) and its body.

    Both strings are empty if there is no response. An error status does not raise. `endpoint` is `HOST:PORT` or
    `unix://PATH`. Tests often intercept HTTP libraries, so this uses a bare socket.
    """
    host, port = split_address(endpoint)
    is_unix = endpoint.startswith("unix://")
    with suppress(OSError), ExitStack() as stack:
        sock = stack.enter_context(socket.socket(socket.AF_UNIX if is_unix else socket.AF_INET))
        sock.settimeout(timeout_s)
        sock.connect(endpoint.removeprefix("unix://") if is_unix else (host, int(port)))
        if tls is not None:
            sock = stack.enter_context(tls.wrap_socket(sock, server_hostname=host))
        sock.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        response = stack.enter_context(sock.makefile("rb"))
        head, _, body = response.read().decode().partition("\r\n\r\n")
        return head, body
    return "", ""


def find_process(pid: int) -> Process | None:
    """Return the identity of the process that currently has this pid, or None if there is none."""
    try:
        return _identity(psutil.Process(pid))
    except psutil.NoSuchProcess:
        return None


def is_alive(process: Process) -> bool:
    """Return whether the process is running or paused.

    A zombie counts as dead, because its parent may take a long time to reap it.
    """
    return _status(process) not in {psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD}


def is_paused(process: Process) -> bool:
    """Return whether the process is stopped by a signal or a debugger."""
    return _status(process) in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}


def send_signal(process: Process, signal_number: signal.Signals) -> bool:
    """Send a signal, and return False if the process had already exited."""
    if not is_alive(process):
        return False
    try:
        os.kill(process.pid, signal_number)
    except ProcessLookupError:
        return False
    return True


def reap(process: Process) -> int | None:
    """Return the exit code of a child process, or the negated signal number if a signal killed it.

    Return None if the process is still alive, or is not a child of this process.
    """
    if process not in _exit_codes and find_process(process.pid) == process:
        with suppress(ChildProcessError):
            pid, status = posix.waitpid(process.pid, os.WNOHANG)
            if pid:
                _exit_codes[process] = os.waitstatus_to_exitcode(status)
    return _exit_codes.get(process)


def describe_exit(exit_code: int | None) -> str:
    """Put a result of `reap` into words, such as "was killed by SIGKILL"."""
    if exit_code is None:
        return "died"
    if exit_code >= 0:
        return f"exited with code {exit_code}"
    names = {member.value: member.name for member in signal.Signals}  # real-time signals have no name
    name = names.get(-exit_code, f"signal {-exit_code}")
    return f"was killed by {name}"


def wait_until(condition: Callable[[], bool], *, timeout_s: float) -> bool:
    """Poll `condition`, and return whether it became true within `timeout_s` seconds."""
    deadline = monotonic_clock() + timeout_s
    while not condition():
        if monotonic_clock() >= deadline:
            return False
        threading.Event().wait(_POLL_INTERVAL_S)
    return True


def _inheritable_descriptors() -> list[int]:
    """Return the file descriptors that a child would inherit, apart from the standard streams."""
    descriptors = []
    for fd in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed since it was listed
            if fd > 2 and os.get_inheritable(fd):
                descriptors.append(fd)
    return descriptors


def _identity(handle: psutil.Process) -> Process:
    # The hash of a `psutil.Process` covers the pid and the start time. It is used instead of `create_time()`, whose
    # result changes when the system clock is set.
    return Process(pid=handle.pid, start_hash=str(hash(handle)))


def _status(process: Process) -> str:
    """Return psutil's status of the process, or `STATUS_DEAD` if it is gone or its pid has been reused."""
    try:
        handle = psutil.Process(process.pid)
        if _identity(handle) != process:
            return psutil.STATUS_DEAD
        status = handle.status()
        # A process is reported as a zombie once its main thread has exited. It keeps its files, locks and ports until
        # its last thread has exited too, so count it as running until then.
        if status == psutil.STATUS_ZOMBIE and handle.num_threads() > 1:
            return psutil.STATUS_RUNNING
        return status
    except psutil.NoSuchProcess:
        return psutil.STATUS_DEAD
