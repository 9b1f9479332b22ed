"""Starts, shares and supervises the `kv-server` process of an embedded store.

Each call of `kvstore.open` creates an `EmbeddedNode`, which is one *user* of the directory. The users may be in
different processes. They coordinate only through file locks, which the kernel releases even if a process crashes:

- Each user holds a shared lock on `owners.lock`, which makes it an *owner* (`kvstore.server.embedding.owners`). The
  node stops when no owner is left.
- `embedded.toml` says how the node was started. The node inherits the locked file as its standard input, and so keeps
  it locked for as long as it lives. Each user polls that lock to see whether the node is running.
- `node.lock` gives one user at a time the *turn*, which is the right to start or replace the node. Any user can take
  the turn.

The directory also gets `node.log`, the socket `node.sock`, and `settings.toml`. That last file holds the *kept*
settings: the settings of the last successful `open`, which later calls reuse.

No other Unix account can write to the directory, redirect its path (`kvstore.system.safe_paths`) or open a file in it.
So no other account can take any of these locks.
"""

import _thread
import fcntl
import hashlib
import logging
import os
import re
import socket
import stat
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from kvstore.embedded.settings import (
    OWN_SETTINGS,
    OpenError,
    Settings,
    check_path,
    convert,
    from_toml,
    merge,
    resolve,
    to_toml,
)
from kvstore.server.embedding.owners import (
    DISMISSED,
    EMBEDDED_CONFIG,
    OWNERS_LOCK,
    has_owners,
    hold_directory,
    remove_unused_lock,
)
from kvstore.server.embedding.row_table import RowTableReader, open_table, table_name
from kvstore.system import processes
from kvstore.system.node_output import JSON_START_ERROR_VARIABLE, find_start_error
from kvstore.system.platform import fsync, monotonic_clock, peer_process_id, peer_user_id
from kvstore.system.processes import KV_SERVER, Process, wait_until
from kvstore.system.release import RELEASE
from kvstore.system.safe_paths import check_own, open_own, resolve_directory
from kvstore.system.sqlite import APPLICATION_ID

logger = logging.getLogger(__name__)

_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.1
_RESTART_DELAY_MAX_S: Final = 5.0
_LOG_BYTES_MAX: Final = 10 << 20  # a larger log is renamed at the next start
_SOCKET_PATH_BYTES_MAX: Final = 100  # the limit is 108 on Linux and 104 on macOS
# The start of the path of a fallback directory for the node's Unix socket. That directory is used if the socket's path
# in the data directory would be too long. $TMPDIR is not used, because it may be long too.
_SOCKETS_PREFIX: Final = "/tmp/kvstore-"  # noqa: S108  # checked by `_try_to_make_private`
_KEPT_SETTINGS: Final = "settings.toml"
# A copy of `RESTORE_MARKER` in `kvstore.acceptor_log.directory`. Importing that module would slow down every `open`.
_RESTORE_MARKER: Final = "state-from-backup"
_RELEASE_PREFIX: Final = "# release "
# The store counts as deleted once none of these files exists.
_STORE_FILES: Final = ("acceptor.db", "high-water", "state.db", _KEPT_SETTINGS)
# The names of files that kvstore itself creates.
_OWN_FILE: Final = re.compile(
    r"(acceptor\.db|high-water|node\.(log|lock|sock)|state[.-]).*|(owners\.)?lock|embedded\.toml"
    r"|reset-root-password(\.tmp)?"
)
# Other files that may be present in the directory in which a new store is created. They do not count as unrelated data.
_EXPECTED_FILE: Final = re.compile(r"\..*|lost\+found|init|reserve|audit\.log")

# The `EmbeddedNode` objects in this process that have been opened and not yet released.
_nodes: set["EmbeddedNode"] = set()
# Prevents a fork while a lock file is briefly open. The child would inherit the file descriptor, and keep the file
# locked. This thread lock is held until the file is closed again. A fork hook acquires the thread lock too, so a fork
# waits until then.
_fork_lock = threading.RLock()


class EmbeddedNode:
    """A handle on the node of a directory. Each call of `kvstore.open` creates one handle, a *user* of the node.

    `__enter__` starts or replaces the node if necessary. After that, call `wait_started`, and finally `close`. Do not
    use the handle in a plain `with` block: `__exit__` undoes the start, so it must be called only if opening fails.
    """

    def __init__(self, path: str | os.PathLike[str], settings: Mapping[str, Any]) -> None:
        # PyInstaller and similar tools set `sys.frozen`, and Nuitka defines `__compiled__`.
        if getattr(sys, "frozen", False) or "__compiled__" in globals():
            raise OpenError(
                "a frozen program has no Python interpreter to run the node with; run kv-server beside it, "
                "and connect with kvclient.Client"
            )
        check_path(path, settings)
        self._directory = resolve(path, partial(resolve_directory, exclusive=True))
        self._given = convert(settings)
        self._account = os.geteuid()
        # The settings with which this object starts a node. During `open`, they are the settings from `settings.toml`,
        # overridden by the arguments of `open`. When this object restarts a dead node, it first replaces them with the
        # current contents of `settings.toml`, if that file exists.
        self._settings: Settings = {}
        self._environment = processes.import_environment() | {JSON_START_ERROR_VARIABLE: "1"}
        self._config = self._directory / EMBEDDED_CONFIG
        self._log = self._directory / "node.log"

        # The `stat` results that identify the directory and the locked `owners.lock` file. Comparing them with the
        # current files shows whether either has been replaced.
        self._identity: os.stat_result | None = None
        self._lock_identity: os.stat_result | None = None
        # The file descriptor of `owners.lock`, while this object holds that file lock. It is kept in a list of at most
        # one item, so that it can be taken out with an atomic `pop` and is closed only once. A thread lock would not
        # do, because a finalizer may close the descriptor, and a finalizer cannot safely take a thread lock.
        self._owner_fds: list[int] = []
        self.is_released = False

        # Holds `node.lock`, the lock that gives the right to start or replace the node. If `open` starts a node, the
        # lock is kept until the node has started.
        self._turn = ExitStack()
        self._child: Process | None = None  # the last node that this object started
        self._created: list[Path] = []  # the directories that this object created, outermost first
        # What the directory was like before this object changed it: whether `owners.lock` existed, and what
        # `embedded.toml` contained. `__exit__` uses both to clean up after a failed `open`.
        self._had_lock_file = True
        self._previous_config = b""
        # The pid of the node that last accepted a connection. It is 0 if unknown, as for a node in another container.
        self._pid = 0
        self.endpoint = ""
        self.state_db = self._directory / "state.db"

    def __enter__(self) -> Self:
        with ExitStack() as on_failure, self._reporting_os_errors():
            on_failure.push(self)
            self._check_directory()
            self._had_lock_file = (self._directory / OWNERS_LOCK).exists()
            if not wait_until(self._try_to_create_and_own, timeout_s=_TIMEOUT_S):
                raise OpenError(f"{self._directory} is locked by a node that has been stopping for {_TIMEOUT_S:g} s")
            if not wait_until(self._try_to_start_or_attach, timeout_s=2 * _TIMEOUT_S):
                raise OpenError(f"another process has been opening {self._directory} for {2 * _TIMEOUT_S:g} s")
            on_failure.pop_all()
        return self

    def __exit__(self, *_exc_info: object) -> None:
        """Clean up after a failed `open`.

        Release the node, and remove the lock file and the directories that this call of `open` created, unless they are
        in use. If this call started a node that has since exited, also restore the earlier contents of `embedded.toml`
        and `node.log`.
        """
        with self._turn, suppress(OSError):
            if self._child is not None and not processes.is_alive(self._child):
                self._config.write_bytes(self._previous_config)
                os.truncate(self._log, self._child.log_offset)
                for path in (self._config, self._log):
                    if not path.stat().st_size:
                        path.unlink()
        self.close()
        with suppress(OSError), _fork_lock:
            if self._identity is not None and not self._had_lock_file:
                remove_unused_lock(self._directory)
        with suppress(OSError):  # `rmdir` fails if the directory is in use, because it is then not empty
            for directory in reversed(self._created):
                directory.rmdir()

    def wait_started(self) -> None:
        """Wait until the node is serving or is waiting for other nodes, and then start supervising it.

        Raises:
            OpenError: If the node exits or does not answer in time.
        """
        # The status line and headers of the last response to the readiness probe.
        head = ""

        def has_started() -> bool:
            nonlocal head
            # If this `open` attached to a running node and that node has died since, start a new node. If this `open`
            # has already started a node, do not start another. `_start` saves the old contents of `embedded.toml` for
            # `__exit__` to restore, and a second start would overwrite that copy.
            if self._child is None:
                if not self._is_running():
                    self._try_to_start_or_attach()
            elif not processes.is_alive(self._child):
                raise OpenError(f"cannot open {self._directory}: {_explain_exit(self._child)}")
            if self._is_listening():
                head, _ = processes.http_exchange(self.endpoint, "/readyz/serializable_read", timeout_s=5)
            # A node that is still starting sends a Retry-After header.
            return bool(head) and "\r\nretry-after:" not in head.lower()

        with self._reporting_os_errors():
            is_started = wait_until(has_started, timeout_s=_TIMEOUT_S)
            # A timeout is an error only if the node has never answered the probe. A node that answers may just need
            # longer to verify or fetch its data. Until it has finished, it refuses each client call with an error that
            # says what it is doing.
            if not is_started and not head:
                raise OpenError(f"the node of {self._directory} is silent after {_TIMEOUT_S:g} s; see {self._log}")
            if self._child is not None:
                self._keep_settings()
            self._turn.close()
        _nodes.add(self)
        self._start_supervising()

    def check_user(self) -> None:
        """Raise `OpenError` if the process has changed its Unix account since it opened the store."""
        if os.geteuid() != self._account:
            raise OpenError(
                f"{self._directory} was opened as user {self._account}, but this process now runs as user "
                f"{os.geteuid()}; give the directory to that user, and open it only after changing the user "
                "(with gunicorn, do not combine --preload with --user)"
            )

    def check_connection(self, sock: socket.socket) -> None:
        """Check a client's new connection to the node.

        Raise `OSError` if the node behind `sock` runs under another Unix account, or if the store has been closed,
        deleted or moved.
        """
        _check_peer(sock)
        # Under gVisor, `_check_peer` accepts any process. Another user can listen on a socket under /tmp only in a
        # directory that this user has created, after ours was deleted.
        sockets_directory = Path(self.endpoint.removeprefix("unix://")).parent
        if sockets_directory != self._directory:
            check_own(sockets_directory, sockets_directory.lstat())
        if self.is_released or self._is_deleted():
            raise OSError(f"the store in {self._directory} was deleted or moved while it was open")
        self._pid = peer_process_id(sock)

    def open_row_table(self) -> RowTableReader | None:
        """Return the table that the node publishes for local reads, if any."""
        if self._identity is None:
            return None
        pid = self._pid

        def is_node() -> bool:  # the node may have exited, and another process may have reused its pid
            return self._is_listening() and self._pid == pid and self.is_in_place()

        return open_table(pid, table_name(self._identity), confirm=is_node)

    def is_in_place(self) -> bool:
        """Return whether the path still leads to the store that this object opened, rather than to a replacement."""
        with suppress(OSError):
            lock_file = (self._directory / OWNERS_LOCK).lstat()
            return self._lock_identity is not None and os.path.samestat(self._lock_identity, lock_file)
        return False

    def resume_after_fork(self) -> None:
        """Start supervising the node in a process that has just been forked.

        The forked process shares its parent's lock on `owners.lock`, so it needs no new lock. But it is not the parent
        of the node's process, and therefore cannot reap that process.
        """
        self._child = None
        self._start_supervising()

    def release(self) -> None:
        """Stop using the node, without waiting for anything. Idempotent."""
        self.is_released = True
        _nodes.discard(self)
        self._unlock()

    def close(self) -> None:
        """Release the node. If nobody else has the store open, wait until the node has stopped."""

        def is_stopped_or_in_use() -> bool:
            with _fork_lock:
                return has_owners(self._directory) or not self._is_running()

        self.release()
        if self._identity is not None:
            with suppress(OSError):  # the directory has been deleted
                wait_until(is_stopped_or_in_use, timeout_s=_TIMEOUT_S)
        if self._child is not None:
            processes.reap(self._child)

    # The directory

    def _check_directory(self) -> None:
        """Raise an error unless the directory is a store that this Unix account owns, or can become such a store."""
        if not self._directory.exists():
            return
        status = self._directory.lstat()
        if status.st_uid != 0:  # allow a directory that root owns, such as the mount point of a volume
            check_own(self._directory, status)
        names = sorted(os.listdir(self._directory))
        for name in names:
            with suppress(FileNotFoundError):
                if name != "lost+found" and not name.startswith("."):
                    self._check_entry(self._directory / name)
        if not os.access(self._directory, os.W_OK):
            raise OpenError(f"cannot open {self._directory}: the directory is not writable")

        has_acceptor_log = any(name.startswith(("acceptor.db", "high-water")) for name in names)
        if has_acceptor_log:
            return
        for name in names:
            if not self._may_precede_store(self._directory / name):
                raise OpenError(
                    f"cannot open {self._directory}: it is not a kvstore data directory, and holds other files such "
                    f"as {name!r}; choose a new or empty directory"
                )

    def _may_precede_store(self, path: Path) -> bool:
        """Return whether a new store may be created in a directory that has this file but no acceptor log."""
        if path.name == "state.db":  # a restore from a backup creates this file before the acceptor log
            return _is_state_database(path) or path.with_name(_RESTORE_MARKER).exists()
        if _OWN_FILE.fullmatch(path.name) or _EXPECTED_FILE.fullmatch(path.name):
            return True
        if path.name == _KEPT_SETTINGS and self._config.exists():
            return True
        named_by_settings = [Path(value) for value in self._given.values() if isinstance(value, str)]
        return any(named.resolve().is_relative_to(path) for named in named_by_settings if named.is_absolute())

    def _check_entry(self, path: Path) -> None:
        """Raise an error if a file in the directory belongs to another Unix account.

        That account may have created the file at a time when it could write to the directory.
        """
        status = path.lstat()
        is_store_file = path.name == _KEPT_SETTINGS or _OWN_FILE.fullmatch(path.name)
        # A file that root owns is allowed, because root may have put certificates here. But the store's own files, such
        # as its databases, must belong to this account.
        if is_store_file or status.st_uid not in (0, os.geteuid()):
            check_own(path, status)

    def _try_to_create_and_own(self) -> bool:
        """Create the directory if necessary, and lock its `owners.lock`. Return False if the caller should retry."""
        self._check_path(created=self._created)
        # Until `owners.lock` is locked, the directory can disappear at any time, because a concurrent `open` that fails
        # removes the directories that it created.
        with suppress(FileNotFoundError):
            self._identity = self._directory.lstat()
            if self._try_to_own():
                # Check the directory again, now that the lock on `owners.lock` keeps a concurrent `open` from removing
                # it.
                self._check_directory()
                return True
        return False

    def _check_path(self, created: list[Path] | None = None) -> None:
        """Check that the path is still safe and has no links. If `created` is given, create missing directories."""
        target = resolve_directory(self._directory, exclusive=True, created=created)
        if target != self._directory:
            raise OpenError(f"cannot open {self._directory}: it has been replaced by a link to {target}")

    def _try_to_own(self) -> bool:
        """Take a shared lock on `owners.lock`, and return whether this object now holds that lock.

        The lock cannot be taken while the directory's node is stopping.

        If this object took the lock earlier, take it again only if its file descriptor is no longer open. A program
        that daemonizes closes all its descriptors, and so loses the lock.
        """
        if any(map(self._is_lock_file, self._owner_fds)):
            return True
        return self._try_to_lock()

    def _try_to_lock(self) -> bool:
        """Lock the file that is now at the path `owners.lock`, and return whether that succeeded.

        On success, any lock that this object took earlier is released.
        """
        with ExitStack() as on_failure:
            try:
                fd = hold_directory(self._directory, blocking=False)
            except BlockingIOError:
                return False
            on_failure.callback(os.close, fd)
            # The kernel has just given out `fd`, so that number was free. If an `EmbeddedNode` still lists the number
            # in `_owner_fds`, the application must have closed that object's descriptor. Remove the stale number, or
            # that object could later close the new descriptor.
            for node in [*_nodes, self]:
                with suppress(ValueError):
                    node._owner_fds.remove(fd)  # noqa: SLF001

            self._check_path()
            # The lock counts only if neither the directory nor the lock file has been replaced meanwhile.
            status = os.fstat(fd)
            if self._identity is None or not os.path.samestat(self._identity, self._directory.lstat()):
                return False
            if not os.path.samestat(status, (self._directory / OWNERS_LOCK).lstat()):
                return False
            on_failure.pop_all()
        self._unlock()
        self._lock_identity = status
        self._owner_fds.append(fd)
        if self.is_released:  # another thread may have called `release` during this call
            self.release()
        return not self.is_released

    def _unlock(self) -> None:
        with suppress(IndexError):
            fd = self._owner_fds.pop()
            if self._is_lock_file(fd):
                os.close(fd)

    def _is_lock_file(self, fd: int) -> bool:
        """Return whether `fd` is still open and refers to the `owners.lock` that this object locked."""
        with suppress(OSError):
            return self._lock_identity is not None and os.path.samestat(self._lock_identity, os.fstat(fd))
        return False

    def _is_deleted(self) -> bool:
        """Return whether the directory that this object opened has been deleted, moved or emptied."""
        with suppress(FileNotFoundError, NotADirectoryError):
            if self._identity is not None and os.path.samestat(self._identity, self._directory.lstat()):
                return not any((self._directory / name).exists() for name in _STORE_FILES)
        return True

    def _read(self, name: str) -> str | None:
        with suppress(FileNotFoundError), open(self._directory / name, encoding="utf-8-sig", opener=open_own) as file:
            return file.read()
        return None

    def _keep_settings(self) -> None:
        """Write the current settings to `settings.toml` atomically, if they have changed."""
        text = to_toml(self._settings)
        if self._read(_KEPT_SETTINGS) == text:
            return
        new = self._directory / ".settings.new"
        with open(new, "w", encoding="utf-8", opener=open_own) as file:
            file.write(text)
            file.flush()
            fsync(file.fileno())
        new.replace(self._directory / _KEPT_SETTINGS)

    # Starting and replacing the node

    def _is_running(self) -> bool:
        """Return whether a node holds the lock on `embedded.toml`, or the node that this object started is alive."""
        with _fork_lock, suppress(FileNotFoundError), open(self._config, "rb", opener=open_own) as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return self._child is not None and processes.is_alive(self._child)

    def _is_listening(self) -> bool:
        """Return whether a node accepts connections on the socket. If so, check its Unix account and record its pid."""
        with socket.socket(socket.AF_UNIX) as sock:
            sock.setblocking(False)
            if sock.connect_ex(self.endpoint.removeprefix("unix://")):
                return False
            _check_peer(sock)
            self._pid = peer_process_id(sock)
            return True

    def _try_to_take_turn(self, turn: ExitStack) -> bool:
        """Try to lock `node.lock` without waiting, and return whether that succeeded.

        On success, the lock is held until the caller closes `turn`. Closing `turn` also deletes the file, in case a
        forked child has inherited the locked descriptor. The child's lock is then on a deleted file, and blocks nobody.
        """
        path = self._directory / "node.lock"
        with ExitStack() as stack, suppress(BlockingIOError, FileNotFoundError):
            fd = open_own(path, os.O_RDWR | os.O_CREAT)
            stack.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(fd), path.stat()):
                stack.callback(path.unlink, missing_ok=True)
                turn.push(stack.pop_all())
                return True
        if not self._directory.exists():
            raise OpenError(f"{self._directory} was deleted while it was being opened")
        return False

    def _try_to_start_or_attach(self) -> bool:
        """Make sure that a node runs with the given settings. Return False if someone else holds `node.lock`."""
        if not self._try_to_take_turn(self._turn):
            return False
        self._choose_endpoint()
        running_config = self._read(EMBEDDED_CONFIG) if self._is_running() else None
        kept_toml = self._read(_KEPT_SETTINGS)
        if kept_toml is None:
            kept_toml = running_config or ""
        self._settings = merge(from_toml(kept_toml), self._given)

        if running_config is not None:
            has_same_settings = from_toml(running_config) == self._settings
            if has_same_settings and not _is_older(running_config) and not running_config.endswith(DISMISSED):
                self._turn.close()
                return True
            self._try_settings()
            self._dismiss()
        self._start()
        return True

    def _dismiss(self) -> None:
        """Ask the running node to stop, and wait until it has stopped. The caller must hold `node.lock`."""
        with open(self._config, "a", encoding="utf-8", opener=open_own) as file:
            file.write(DISMISSED)
        if not wait_until(lambda: not self._is_running(), timeout_s=_TIMEOUT_S):
            raise OpenError(f"cannot replace the node of {self._directory}: it has not stopped in {_TIMEOUT_S:g} s")

    def _choose_endpoint(self) -> None:
        """Choose the path of the node's socket, and create its directory. The caller must hold `node.lock`.

        Every process that opens the store must arrive at the same path.
        """
        path = self._directory / "node.sock"
        # Put the socket under /tmp if its path in the data directory is too long, or contains a comma. A client would
        # read the comma as a separator between two endpoints.
        if len(os.fsencode(path)) > _SOCKET_PATH_BYTES_MAX or "," in str(path):
            digest = hashlib.sha256(os.fsencode(self._directory)).hexdigest()
            earlier_endpoints = f"{self._read(EMBEDDED_CONFIG)}\n{self.endpoint}"
            path = _find_sockets_directory(earlier_endpoints) / f"{digest[:32]}.sock"
        self.endpoint = f"unix://{path}"

    def _try_settings(self) -> None:
        """Raise `OpenError` if `kv-server --dry-run` refuses the settings.

        This is checked before the running node is stopped, so that a typo does not interrupt the other processes that
        use the node.
        """
        with tempfile.TemporaryDirectory() as scratch:
            config = Path(scratch, "config")
            config.write_bytes(self._new_config())
            command = [*KV_SERVER, "--dry-run", "--config", str(config)]
            trial = processes.spawn(command, log=Path(scratch, "log"), environment=self._environment)
            wait_until(lambda: not processes.is_alive(trial), timeout_s=_TIMEOUT_S)
            exit_code = processes.reap(trial)
            if exit_code or find_start_error(processes.read_output(trial)):
                raise OpenError(f"cannot open {self._directory}: {_explain_exit(trial)}")

    def _new_config(self) -> bytes:
        """Return the contents of `embedded.toml` for a new node: a comment with the release, then the settings."""
        directory = str(self._directory)
        path_settings = dict(zip(OWN_SETTINGS, (directory, directory, self.endpoint), strict=True))
        return f"{_RELEASE_PREFIX}{RELEASE}\n{to_toml(self._settings | path_settings)}".encode()

    def _start(self) -> None:
        """Start a node. The caller must hold `node.lock`, and no node may be running."""
        # If the files of an old node were deleted, `_is_running` no longer detects that node. But the node keeps
        # listening on the socket until it notices the deletion, so wait for it to stop.
        wait_until(lambda: not self._is_listening(), timeout_s=_RESTART_DELAY_MAX_S)
        if self._child is not None:
            processes.reap(self._child)
        if self._log.exists() and self._log.stat().st_size > _LOG_BYTES_MAX:
            self._log.replace(f"{self._log}.1")

        with _fork_lock, ExitStack() as stack:
            fd = open_own(self._config, os.O_RDWR | os.O_CREAT)
            stack.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_EX)  # blocks only briefly, while another `EmbeddedNode` polls the lock
            self._previous_config = os.pread(fd, 1 << 20, 0)
            os.ftruncate(fd, 0)
            os.pwrite(fd, self._new_config(), 0)
            command = [*KV_SERVER, "--config", str(self._config)]
            self._child = processes.spawn(command, log=self._log, environment=self._environment, stdin=fd)

    # Supervising the node

    def _start_supervising(self) -> None:
        """Start a thread that restarts the node whenever the node dies, until `release` is called."""
        from kvclient.shared.process import signals_blocked  # noqa: PLC0415  # `open` should start its node first

        # Use `_thread` directly. `Thread.start` would wait until the new thread is running, and it is safer not to wait
        # in a process that has just been forked.
        with signals_blocked():
            _thread.start_new_thread(self._supervise, (os.getpid(),))

    def _supervise(self, pid: int) -> None:
        """Poll the node, and restart it whenever it has died, until `release` is called. `pid` is this process's id."""
        delay_s = 0.0
        restart_at = 0.0
        reaped_child: Process | None = None  # the last child that has been reaped
        was_dead = False
        # Leave the loop in a forked child. Under gevent, this loop is a greenlet, so the child inherits a running copy
        # of it. That copy must end, because the child starts a new loop in `resume_after_fork`.
        while pid == os.getpid():
            threading.Event().wait(_POLL_INTERVAL_S)
            child = self._child
            if child is not None and child != reaped_child and not processes.is_alive(child):
                reaped_child = child
                delay_s = self._on_exit(child, last_delay_s=delay_s)
                restart_at = monotonic_clock() + delay_s
            if self.is_released:
                # This object no longer uses the node, but other clients may keep the node running. If this object
                # started the node, keep polling, so that the node's process is reaped when it exits.
                if child is None or child == reaped_child:
                    return
                continue
            if os.geteuid() != self._account:  # this account cannot restart the node; `check_user` tells the caller
                continue

            try:
                if self._is_deleted():
                    logger.error("the store in %s was deleted or moved while it was open", self._directory)
                    self.release()
                elif monotonic_clock() >= restart_at:
                    is_owner = self._try_to_own()
                    is_dead = is_owner and not self._is_running()
                    # Restart only if the node was dead at the previous poll too. It may have died because its directory
                    # is being deleted, and the extra poll gives `_is_deleted` time to notice that.
                    if is_dead and was_dead:
                        self._restart()
                    was_dead = is_dead
            except (OSError, OpenError) as error:
                logger.warning("cannot restart the node of %s: %s", self._directory, error)
                restart_at = monotonic_clock() + _RESTART_DELAY_MAX_S

    def _on_exit(self, child: Process, *, last_delay_s: float) -> float:
        """Reap a node that has exited, and return the seconds to wait before starting another node."""
        code = processes.reap(child)
        if code != 0 and not self.is_released:
            logger.warning("restarting the node of %s: %s", self._directory, _explain_exit(child))
        # A node that exited with an error may fail again, so back off. A node that was killed is restarted at once.
        has_failed = code is not None and code > 0
        return min(2 * last_delay_s + _POLL_INTERVAL_S, _RESTART_DELAY_MAX_S) if has_failed else 0.0

    def _restart(self) -> None:
        """Start a node with the settings in `settings.toml`, unless a node runs or someone else holds `node.lock`."""
        with ExitStack() as turn:
            has_turn = self._try_to_take_turn(turn)
            if not has_turn or self._is_running():
                return
            with _fork_lock:
                # Lock `owners.lock` again, because the file that was locked earlier may have been deleted.
                is_owner = self._try_to_lock()
            if is_owner:
                self._choose_endpoint()
                kept = self._read(_KEPT_SETTINGS)
                if kept is not None:
                    self._settings = from_toml(kept)
                self._keep_settings()
                self._start()

    @contextmanager
    def _reporting_os_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise OpenError(f"cannot open {self._directory}: {error}") from error


def _check_peer(sock: socket.socket) -> None:
    """Raise `PermissionError` unless the process at the other end runs under the same Unix account."""
    user = peer_user_id(sock)
    if user != os.geteuid():
        raise PermissionError(f"the socket is served by user {user}, and this process runs as user {os.geteuid()}")


def _is_older(config: str) -> bool:
    """Return whether an earlier release wrote `config`, the text of `embedded.toml`."""
    their_release = _parse_release(config.removeprefix(_RELEASE_PREFIX))
    our_release = _parse_release(RELEASE)
    return their_release is not None and our_release is not None and their_release < our_release


def _parse_release(text: str) -> list[int] | None:
    """Parse the release number at the start of `text`, such as [1, 2, 0] for "1.2.0". Return None if it has none."""
    match = re.match(r"\d+(\.\d+)*", text)
    if match is None:
        return None
    return [int(part) for part in match[0].split(".")]


def _is_state_database(path: Path) -> bool:
    with path.open("rb") as file:
        # SQLite's header has the application id in bytes 68 to 71.
        return int.from_bytes(file.read(72)[68:]) == APPLICATION_ID


def _find_sockets_directory(earlier_endpoints: str) -> Path:
    """Return a private directory with a short path, for sockets.

    A directory named in the text `earlier_endpoints` is preferred, then `/tmp/kvstore-UID`. If neither is usable, a
    directory with a random name is created.
    """
    usual = f"{_SOCKETS_PREFIX}{os.geteuid()}"
    earlier = re.findall(rf"unix://({re.escape(usual)}(?:-\w+)?)/", earlier_endpoints)
    for path in map(Path, (*earlier, usual)):
        if _try_to_make_private(path):
            return path
    # Another Unix account has taken the usual name. Use a random name, which that account cannot guess.
    return Path(tempfile.mkdtemp(prefix=f"{Path(usual).name}-", dir=Path(usual).parent))


def _try_to_make_private(directory: Path) -> bool:
    """Create the directory if it is missing, and return whether only this Unix account has access to it."""
    with suppress(FileExistsError):
        directory.mkdir(mode=0o700)
    with suppress(FileNotFoundError):  # whoever created the directory has just removed it
        status = directory.lstat()
        return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077
    return False


def _explain_exit(child: Process) -> str:
    """Return a node's start-up error, or else the end of its log."""
    problem = find_start_error(processes.read_output(child))
    if problem is not None:
        return problem
    exit_code = processes.reap(child)
    return f"the node {processes.describe_exit(exit_code)}; its log ends:\n{processes.output_tail(child)}"


def _after_fork_in_child() -> None:
    global _fork_lock  # noqa: PLW0603
    _fork_lock = threading.RLock()
    for node in list(_nodes):
        node.resume_after_fork()


os.register_at_fork(
    before=lambda: _fork_lock.acquire(),  # noqa: PLW0108  # a lambda, because a forked child rebinds the name
    after_in_parent=lambda: _fork_lock.release(),  # noqa: PLW0108
    after_in_child=_after_fork_in_child,
)
