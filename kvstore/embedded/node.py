"""Starts, shares and supervises the `kv-server` process of an embedded store.

The users of a directory coordinate only through file locks, which the kernel releases however a process ends:

- Each user owns the directory (`kvstore.system.owners`), and the node stops when no owner is left.
- `embedded.toml` holds the node's settings, and is locked for as long as the node lives. Each user polls that lock.
  The one that gets it starts a node, which inherits the lock as its standard input. Thus exactly one user starts a
  node, and no user is special.

The directory also gets `node.log` and the socket, `node.sock`.
"""

import _thread
import fcntl
import hashlib
import json
import logging
import os
import re
import stat
import threading
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Self

from kvstore.system import processes
from kvstore.system.node_output import JSON_START_ERROR_VARIABLE, find_start_error
from kvstore.system.owners import has_owners, hold_directory
from kvstore.system.platform import monotonic_clock
from kvstore.system.processes import KV_SERVER, Process, wait_until
from kvstore.system.sqlite import APPLICATION_ID

logger = logging.getLogger(__name__)

_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.1
_RESTART_DELAY_MAX_S: Final = 5.0
_LOG_BYTES_MAX: Final = 10 << 20  # a larger log is renamed at the next start
_SOCKET_PATH_BYTES_MAX: Final = 100  # the limit is 108 on Linux and 104 on macOS
_OWN_SETTINGS: Final = ("data_dir", "owners_dir", "embedded_socket")
# What a directory can hold before it has an acceptor log: a restored backup, or the beginnings of a first start.
_EXPECTED_FILE: Final = re.compile(
    r"\..*|lost\+found|lock|reserve|audit\.log|embedded\.toml|node\.(log.*|sock)|state[.-].*"
)

_nodes: set["EmbeddedNode"] = set()  # those that this process uses
_fork_lock = threading.RLock()  # held while a lock file is open, which a forked child would otherwise keep locked


class OpenError(Exception):
    """A store cannot be opened. The message says why; the data is unchanged."""


class EmbeddedNode:
    """One user's share in the node of a directory. Entering it starts the node if necessary, without waiting."""

    def __init__(self, path: str | os.PathLike[str], settings: Mapping[str, Any]) -> None:
        if reserved := settings.keys() & _OWN_SETTINGS:
            raise OpenError(f"{min(reserved)} cannot be set, because it follows from the path")
        self._directory = _resolve(path)
        self._settings = {name: _to_setting(name, value) for name, value in settings.items() if value is not None}
        self._settings_file = self._directory / "embedded.toml"
        self._log = self._directory / "node.log"
        self._owner_fds: list[int] = []  # at most one; a list, because `pop` is atomic and a finalizer cannot lock
        self._child: Process | None = None  # the last node that this user started
        self._created: list[Path] = []  # the directories that this user created, innermost first
        self._previous_settings = b""
        self.endpoint = ""

    def __enter__(self) -> Self:
        with ExitStack() as on_failure, self._reporting_os_errors():
            on_failure.push(self)
            self._check_directory()
            self.endpoint = f"unix://{_socket_path(self._directory)}"
            if not wait_until(self._try_to_own, timeout_s=_TIMEOUT_S):
                raise OpenError(f"{self._directory} is locked by a node that has been stopping for {_TIMEOUT_S:g} s")
            self._start_if_dead()
            on_failure.pop_all()
        return self

    def __exit__(self, *_exc_info: object) -> None:
        """Give up after a failure, and remove what this user has added for a node that refused to start."""
        with suppress(OSError):
            if self._child is not None and not processes.is_alive(self._child):
                with self._lock_if_dead() as fd:
                    if fd is not None:
                        _overwrite(fd, self._previous_settings)
                        os.truncate(self._log, self._child.log_offset)
                        for path in (self._settings_file, self._log):
                            if not path.stat().st_size:
                                path.unlink()
        self.close()
        with suppress(OSError):  # a directory that is in use is not empty
            for directory in self._created:
                directory.rmdir()

    def wait_started(self) -> None:
        """Wait until the node serves or waits for other nodes, then supervise it. Raise `OpenError` if it cannot."""
        head = ""  # of the last response to the readiness probe

        def has_started() -> bool:
            nonlocal head
            if self._child is None:  # a second start would lose what `__exit__` must restore
                self._start_if_dead()
            elif not processes.is_alive(self._child):
                raise OpenError(f"cannot open {self._directory}: {_explain_exit(self._child)}")
            head, _ = processes.http_exchange(self.endpoint, "/readyz/serializable_read", timeout_s=5)
            return bool(head) and "\r\nretry-after:" not in head.lower()  # the header of a node that is starting

        with self._reporting_os_errors():
            # A node that is still verifying or fetching its data after the timeout tells the client's calls so.
            if not wait_until(has_started, timeout_s=_TIMEOUT_S) and not head:
                raise OpenError(f"the node of {self._directory} is silent after {_TIMEOUT_S:g} s; see {self._log}")
            self._adopt_settings(tomllib.loads(self._settings_file.read_text(encoding="utf-8")))
        _nodes.add(self)
        self._start_supervising()

    def resume_after_fork(self) -> None:
        """Supervise the node from a forked child, which shares its parent's ownership but not its children."""
        self._child = None
        self._start_supervising()

    def release(self) -> None:
        """Stop using the node, without waiting for anything. Idempotent."""
        _nodes.discard(self)
        with suppress(IndexError):
            os.close(self._owner_fds.pop())

    def close(self) -> None:
        """Release the node and, if it has no other user, wait until it has stopped."""

        def is_stopped_or_in_use() -> bool:
            with _fork_lock:
                if has_owners(self._directory):
                    return True
            with self._lock_if_dead(create=False) as fd:
                return fd is not None and (self._child is None or not processes.is_alive(self._child))

        self.release()
        with suppress(OSError):  # the directory was never usable, or has been deleted
            wait_until(is_stopped_or_in_use, timeout_s=_TIMEOUT_S)
        if self._child is not None:
            processes.reap(self._child)

    def _check_directory(self) -> None:
        if not self._directory.exists():
            return
        names = os.listdir(self._directory)
        if not os.access(self._directory, os.W_OK):
            raise OpenError(f"cannot open {self._directory}: the directory is not writable")
        if any(name.startswith(("acceptor.db", "high-water")) for name in names):
            return
        named_by_settings = [Path(value) for value in self._settings.values() if isinstance(value, str)]
        for name in sorted(names):
            path = self._directory / name
            is_own = _is_state_database(path) if name == "state.db" else _EXPECTED_FILE.fullmatch(name)
            if not is_own and not any(p.is_relative_to(path) for p in named_by_settings):
                raise OpenError(
                    f"cannot open {self._directory}: it is not a kvstore data directory, and holds other files such "
                    f"as {name!r}; choose a new or empty directory"
                )

    def _try_to_own(self) -> bool:
        self._created += [path for path in (self._directory, *self._directory.parents) if not path.exists()]
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(BlockingIOError, FileNotFoundError):  # a node is stopping, or a failed user has cleaned up
            self._owner_fds.append(hold_directory(self._directory, blocking=False))
            if self._owns_directory():
                return True
            self.release()
        return False

    def _owns_directory(self) -> bool:
        """Return False after `release`, or if the directory has been deleted or replaced."""
        try:
            return os.path.samestat(os.fstat(self._owner_fds[0]), self._directory.stat())
        except (IndexError, OSError):
            return False

    @contextmanager
    def _lock_if_dead(self, *, create: bool = True) -> Iterator[int | None]:
        """Yield the locked settings file if no node is running, and otherwise None."""
        with _fork_lock, ExitStack() as stack:
            fd = os.open(self._settings_file, os.O_RDWR | os.O_NOFOLLOW | (os.O_CREAT if create else 0), 0o600)
            stack.callback(os.close, fd)
            is_locked = False
            with suppress(BlockingIOError, FileNotFoundError):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                is_locked = os.path.samestat(os.fstat(fd), self._settings_file.stat())  # a failed user deletes it
            yield fd if is_locked else None

    def _start_if_dead(self) -> None:
        with self._lock_if_dead() as fd:
            if fd is None or (self._child is not None and processes.is_alive(self._child)):
                return
            if self._child is not None:
                processes.reap(self._child)
            directory = str(self._directory)
            settings = self._settings | dict(zip(_OWN_SETTINGS, (directory, directory, self.endpoint), strict=True))
            self._previous_settings = os.pread(fd, 1 << 20, 0)
            # JSON's strings, numbers and booleans are valid TOML.
            lines = (f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items())
            _overwrite(fd, "".join(lines).encode())
            if self._log.exists() and self._log.stat().st_size > _LOG_BYTES_MAX:
                self._log.replace(f"{self._log}.1")
            command = [*KV_SERVER, "--config", str(self._settings_file)]
            self._child = processes.spawn(
                command, log=self._log, environment={JSON_START_ERROR_VARIABLE: "1"}, stdin=fd
            )

    def _adopt_settings(self, running: dict[str, Any]) -> None:
        """Check this user's settings against the running node's, and keep the latter for restarts."""
        for name, value in self._settings.items():
            if (actual := running[name] if name in running else _default_of(name)) != value:
                raise OpenError(
                    f"cannot open {self._directory} with {name}={value!r}: its node is running with {name}={actual!r}. "
                    "Omit the setting, or first close the store in every process"
                )
        self._settings = running

    def _start_supervising(self) -> None:
        """Restart the node whenever it dies, in the background, until `release`."""
        # Unlike `Thread.start`, this does not wait for the thread, which is safer in a child that has just forked.
        _thread.start_new_thread(self._supervise, (os.getpid(),))

    def _supervise(self, pid: int) -> None:
        delay_s, start_at, exited = 0.0, 0.0, None
        while pid == os.getpid():  # under gevent, this loop survives a fork
            threading.Event().wait(_POLL_INTERVAL_S)
            child = self._child
            if child is not None and child != exited and not processes.is_alive(child):
                exited, code = child, processes.reap(child)
                # A node that fails by itself may do so again. One that was killed is restarted at once.
                delay_s = min(2 * delay_s + _POLL_INTERVAL_S, _RESTART_DELAY_MAX_S) if (code or 0) > 0 else 0.0
                start_at = monotonic_clock() + delay_s
                if self._owner_fds:
                    logger.warning("restarting the node of %s: %s", self._directory, _explain_exit(child))
            if not self._owns_directory():
                if child is None or child == exited:  # otherwise stay to reap it, while other users keep it running
                    return
            elif monotonic_clock() >= start_at:
                try:
                    self._start_if_dead()
                except OSError as error:
                    logger.warning("cannot restart the node of %s: %s", self._directory, error)
                    start_at = monotonic_clock() + _RESTART_DELAY_MAX_S

    @contextmanager
    def _reporting_os_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise OpenError(f"cannot open {self._directory}: {error}") from error


def _resolve(path: str | os.PathLike[str]) -> Path:
    try:
        return Path(path).expanduser().resolve()
    except RuntimeError as error:  # ~NAME names no user, or symbolic links form a loop
        raise OpenError(f"cannot resolve {os.fspath(path)!r}: {str(error).rstrip('.')}; use another path") from error


def _to_setting(name: str, value: object) -> str | int:
    """Convert a keyword's value to what the configuration file expects."""
    match value:
        case str() | os.PathLike() if name.endswith(("_dir", "_file", "_log")) and value not in ("", "-"):
            return str(_resolve(value))  # users may have different working directories
        case str() | int():
            return value
        case timedelta():
            return f"{value.total_seconds():f}s"
        case Mapping():
            return ",".join(f"{key}={item}" for key, item in sorted(value.items()))
        case list() | tuple():
            return ",".join(map(str, value))
        case _:
            raise OpenError(f"{name} is {value!r}; expected a string, integer, boolean, timedelta, list or dict")


def _default_of(name: str) -> object:
    from kvstore.server.config import ServerConfig  # noqa: PLC0415  # slow to import, and rarely needed
    from kvstore.server.settings import options  # noqa: PLC0415

    return ({option.name: option.default for option in options(ServerConfig)} | {"id": 1}).get(name)


def _is_state_database(path: Path) -> bool:
    with path.open("rb") as file:
        return int.from_bytes(file.read(72)[68:]) == APPLICATION_ID  # its place in SQLite's header


def _socket_path(directory: Path) -> Path:
    path = directory / "node.sock"
    if len(os.fsencode(path)) <= _SOCKET_PATH_BYTES_MAX and "," not in str(path):  # a comma separates endpoints
        return path
    # Not $TMPDIR, which may differ between the users of the directory.
    private = Path(f"/tmp/kvstore-{os.geteuid()}")  # noqa: S108  # checked below
    private.mkdir(mode=0o700, exist_ok=True)
    status = private.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise OpenError(f"{private} is not private to this user; remove it, or open a shorter path than {directory}")
    return private / f"{hashlib.sha256(os.fsencode(directory)).hexdigest()[:32]}.sock"


def _overwrite(fd: int, content: bytes) -> None:
    os.ftruncate(fd, 0)
    os.pwrite(fd, content, 0)


def _explain_exit(child: Process) -> str:
    """Return a node's start-up error, or else the end of its log."""
    if (problem := find_start_error(processes.read_output(child))) is not None:
        return problem
    return f"the node {processes.describe_exit(processes.reap(child))}; its log ends:\n{processes.output_tail(child)}"


def _after_fork_in_child() -> None:
    global _fork_lock  # noqa: PLW0603
    _fork_lock = threading.RLock()
    for node in list(_nodes):
        node.resume_after_fork()


os.register_at_fork(
    before=lambda: _fork_lock.acquire(),  # noqa: PLW0108  # a child replaces the lock
    after_in_parent=lambda: _fork_lock.release(),  # noqa: PLW0108
    after_in_child=_after_fork_in_child,
)
