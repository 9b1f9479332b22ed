"""A `kvstore.admin.remote.file_servers.Connection` for SFTP, through paramiko."""

import logging
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO, Final
from urllib.parse import unquote, urlsplit

import paramiko
from paramiko.hostkeys import HostKeyEntry, InvalidHostKey
from paramiko.ssh_exception import NoValidConnectionsError

from kvstore.admin.file_systems import Version
from kvstore.admin.remote import file_servers
from kvstore.admin.remote.download import Body

_BLOCK_BYTES: Final = 256 << 10
_USER_KNOWN_HOSTS: Final = "~/.ssh/known_hosts"
_SYSTEM_KNOWN_HOSTS = "/etc/ssh/ssh_known_hosts"

# paramiko logs a traceback for each error that it also raises.
logging.getLogger("paramiko").setLevel(logging.CRITICAL)


class _KnownHosts(paramiko.MissingHostKeyPolicy):  # type: ignore[misc]
    """The keys that OpenSSH's files list for `host`. An unknown host is refused before it gets a password or data.

    paramiko's own reader gives up on a whole file at a line that begins with `@cert-authority` or `@revoked`.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._keys: list[paramiko.PKey] = []
        self._revoked: list[paramiko.PKey] = []
        for path in (_SYSTEM_KNOWN_HOSTS, os.path.expanduser(_USER_KNOWN_HOSTS)):
            with suppress(OSError), open(path, encoding="utf-8-sig", errors="replace") as file:
                for line in file:
                    self._read(line.split())

    def _read(self, words: list[str]) -> None:
        # OpenSSH skips a malformed line too. paramiko asserts the length of a hashed name's salt.
        with suppress(InvalidHostKey, paramiko.SSHException, ValueError, AssertionError):
            match words:
                case ["@revoked", *fields] if entry := HostKeyEntry.from_line(" ".join(fields)):
                    self._revoked.append(entry.key)
                case [names, *_] if self._is_among(names) and (entry := HostKeyEntry.from_line(" ".join(words))):
                    self._keys.append(entry.key)

    def _is_among(self, names: str) -> bool:
        if names.startswith("|1|") and names.count("|") == 3:
            return bool(paramiko.HostKeys.hash_host(self._host, names) == names)
        return not names.startswith("#") and self._host in names.split(",")

    def apply_to(self, client: paramiko.SSHClient, *, only: paramiko.PKey | None) -> None:
        client.set_missing_host_key_policy(self)
        for key in self._keys:
            if key not in self._revoked and (only is None or key == only):
                client.get_host_keys().add(self._host, key.get_name(), key)

    def missing_host_key(self, _client: paramiko.SSHClient, hostname: str, key: paramiko.PKey) -> None:
        if key in self._revoked:
            raise PermissionError(f"the key {key.fingerprint} of {hostname} is revoked; give the server a new key")
        raise PermissionError(
            f"the host {hostname} is unknown; check that its key has the fingerprint {key.fingerprint}, and then add "
            f"this line to {_USER_KNOWN_HOSTS} or {_SYSTEM_KNOWN_HOSTS}: {hostname} {key.get_name()} {key.get_base64()}"
        )


def _silence_prefetch_thread(file: paramiko.SFTPFile) -> None:
    """Keep the thread that sends the requests of `file.readv` from printing a traceback when the connection breaks.

    The reader notices the broken connection too, and reports it. paramiko has no option for this.
    """
    send_requests = file._prefetch_thread  # noqa: SLF001

    def send_quietly(*args: object) -> None:
        with suppress(OSError, EOFError, paramiko.SSHException):
            send_requests(*args)

    file._prefetch_thread = send_quietly  # noqa: SLF001


class SftpConnection:
    """A connection to the server of an `sftp://` URL, with a password or with the user's SSH keys."""

    def __init__(self, url: str, user: str, password: str) -> None:
        self._user, self._password = unquote(user), unquote(password)
        try:
            self._connect(url)
        except paramiko.BadHostKeyException as mismatch:
            # A host can be listed with several keys of one type, as during a rotation. paramiko tries only one of them.
            try:
                self._connect(url, host_key=mismatch.key)
            except PermissionError:
                raise mismatch from None

    def _connect(self, url: str, *, host_key: paramiko.PKey | None = None) -> None:
        parts = urlsplit(url)
        self._client = paramiko.SSHClient()
        host = parts.hostname if parts.port in (None, 22) else f"[{parts.hostname}]:{parts.port}"
        _KnownHosts(host or "").apply_to(self._client, only=host_key)
        try:
            self._client.connect(
                parts.hostname,
                parts.port or 22,
                username=self._user or None,
                password=self._password or None,
                timeout=file_servers.TIMEOUT_S,
                channel_timeout=file_servers.TIMEOUT_S,
            )
            self._sftp = self._client.open_sftp()
        except Exception as error:
            is_broken = isinstance(error, paramiko.SSHException | EOFError) and not self.is_open()
            self.close()
            if is_broken or isinstance(error, NoValidConnectionsError):
                raise ConnectionError(str(error)) from error
            raise
        self._sftp.get_channel().settimeout(file_servers.TIMEOUT_S)

    def is_open(self) -> bool:
        """Return whether the connection can serve another request."""
        transport = self._client.get_transport()
        return transport is not None and transport.is_active()

    def is_transient(self, error: Exception) -> bool:
        """Return whether the connection has failed. paramiko then raises one of several errors."""
        return isinstance(error, paramiko.SSHException | EOFError) or self._sftp.get_channel().closed

    def files(self, directory: str) -> dict[str, Version]:
        """List the files in a directory."""
        return {
            entry.filename: Version(entry.st_size, str(entry.st_mtime), entry.st_mtime)
            for entry in self._sftp.listdir_attr(directory)
            if stat.S_ISREG(entry.st_mode)
        }

    def is_directory(self, path: str) -> bool:
        """Return whether `path` is a directory."""
        with suppress(FileNotFoundError):
            return stat.S_ISDIR(self._sftp.stat(path).st_mode)
        return False

    @contextmanager
    def get(self, path: str, offset: int) -> Iterator[Body]:
        """Request a file from `offset` to its end."""

        def read(size_bytes: int) -> bytes:
            # `readv` sends its requests at once, while `read` would wait for a round trip after every 32 kB.
            return b"".join(file.readv([(file.tell(), size_bytes)]))

        with self._sftp.open(path, "rb") as file:
            _silence_prefetch_thread(file)
            status = file.stat()
            file.seek(offset)
            yield Body(read, offset, status.st_size, str(status.st_mtime))

    def make_directory(self, path: str) -> None:
        """Create a private directory whose parent exists."""
        self._sftp.mkdir(path, 0o700)

    def put(self, source: BinaryIO, path: str, on_sent: Callable[[], None]) -> None:
        """Write a private file in place."""
        with self._sftp.open(path, "wb") as file:
            with suppress(OSError):  # a server in front of object storage has no permissions
                file.chmod(0o600)
            block = source.read(_BLOCK_BYTES)
            while block:
                next_block = source.read(_BLOCK_BYTES)
                # Send the last block without pipelining, which makes paramiko check the answers to all earlier writes.
                file.set_pipelined(bool(next_block))
                file.write(block)
                on_sent()
                block = next_block
        # paramiko ignores an error in closing the file.
        if (size_bytes := self._sftp.stat(path).st_size) != source.tell():
            raise OSError(f"the server has stored {size_bytes} of {source.tell()} bytes; check its free disk space")

    def rename(self, path: str, new_path: str, *, may_replace: bool) -> None:
        """Rename a file. Replacing a file needs an extension of OpenSSH, which most servers have."""
        try:
            self._sftp.lstat(new_path)
        except FileNotFoundError:
            self._sftp.rename(path, new_path)
            return
        if not may_replace:
            raise FileExistsError(new_path)
        self._sftp.posix_rename(path, new_path)

    def delete(self, path: str) -> None:
        """Delete a file."""
        self._sftp.remove(path)

    def close(self) -> None:
        """Close the connection."""
        self._client.close()
