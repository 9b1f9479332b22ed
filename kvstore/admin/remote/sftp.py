"""A `kvstore.admin.remote.file_servers.Connection` for SFTP, through paramiko."""

import logging
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final
from urllib.parse import unquote, urlsplit

import paramiko
from paramiko.ssh_exception import NoValidConnectionsError

from kvstore.admin.file_systems import Version
from kvstore.admin.remote import file_servers
from kvstore.admin.remote.download import Body

_BLOCK_BYTES: Final = 256 << 10
_KNOWN_HOSTS: Final = Path("~/.ssh/known_hosts")

# paramiko logs a traceback for each error that it also raises.
logging.getLogger("paramiko").setLevel(logging.CRITICAL)


class _RememberNewHost(paramiko.MissingHostKeyPolicy):  # type: ignore[misc]
    """Trusts a host's first key, as `StrictHostKeyChecking=accept-new` makes OpenSSH do.

    paramiko's `AutoAddPolicy` would rewrite the file, and drop the lines that it does not understand.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn

    def missing_host_key(self, _client: paramiko.SSHClient, hostname: str, key: paramiko.PKey) -> None:
        path = _KNOWN_HOSTS.expanduser()
        line = f"{hostname} {key.get_name()} {key.get_base64()}"
        try:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            with path.open("a") as file:
                file.write(f"\n{line}\n")  # the file may lack its last newline
        except OSError as error:
            raise PermissionError(f"cannot record the host's key ({error}); add it to {path} yourself") from None
        self._warn(f"added the key {key.fingerprint} of the new host {hostname} to {path}")


class SftpConnection:
    """A connection to the server of an `sftp://` URL, with the URL's password or with the user's SSH keys."""

    def __init__(self, url: str, warn: Callable[[str], None]) -> None:
        parts = urlsplit(url)
        self._client = paramiko.SSHClient()
        self._client.load_system_host_keys()
        self._client.set_missing_host_key_policy(_RememberNewHost(warn))
        try:
            self._client.connect(
                parts.hostname,
                parts.port or 22,
                username=parts.username and unquote(parts.username),
                password=parts.password and unquote(parts.password),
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
