"""A `kvstore.admin.remote.file_servers.Connection` for FTP."""

import ftplib
import posixpath
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import BinaryIO, Final

import fsspec

from kvstore.admin.file_systems import Version
from kvstore.admin.remote import file_servers
from kvstore.admin.remote.download import Body

_DISCARDED_BYTES_MAX: Final = 256 << 10
_BLOCK_BYTES: Final = 256 << 10


class FtpConnection:
    """A connection to the server of an `ftp://` URL. fsspec opens it, so that its settings, such as `tls`, apply."""

    def __init__(self, url: str, user: str, password: str) -> None:
        login = {name: value for name, value in (("username", user), ("password", password)) if value}
        try:
            self._file_system, _ = fsspec.url_to_fs(
                url, use_listings_cache=False, timeout=file_servers.TIMEOUT_S, **login
            )
        except (ftplib.error_temp, EOFError) as error:
            raise ConnectionError(str(error) or "the server has closed the connection") from error
        self._ftp: ftplib.FTP = self._file_system.ftp

    def is_open(self) -> bool:
        """Return whether the connection can serve another request."""
        return self._ftp.sock is not None

    def is_transient(self, error: Exception) -> bool:
        """Return whether the reply was 4xx, which FTP defines as temporary, or the server has hung up."""
        return isinstance(error, ftplib.error_temp | EOFError)

    def files(self, directory: str) -> dict[str, Version]:
        """List the files in a directory."""
        entries = {name: facts or self._facts(name) for name, facts in self._list(directory).items()}
        return {name: _version(facts) for name, facts in entries.items() if facts.get("type") == "file"}

    def _list(self, directory: str) -> dict[str, dict[str, str]]:
        """Enter a directory, and return its entries with their facts, if the server lists those."""
        with self._noticing_absence(directory):
            self._ftp.cwd(directory)
        try:
            return dict(self._ftp.mlsd())
        except ftplib.error_perm:  # some servers, such as vsftpd, lack MLSD
            return {name: {} for name in self._ftp.nlst()}

    def _facts(self, path: str) -> dict[str, str]:
        """Return what MLSD would say about a file, or nothing if `path` is not a readable file."""
        facts = {}
        self._ftp.voidcmd("TYPE I")
        with suppress(ftplib.error_perm):
            facts = {"type": "file", "size": str(self._ftp.size(path))}
            facts["modify"] = self._ftp.voidcmd(f"MDTM {path}").split()[-1]
        return facts

    def is_directory(self, path: str) -> bool:
        """Return whether `path` is a directory that the user may enter."""
        with suppress(ftplib.error_perm):
            self._ftp.cwd(path)
            return True
        return False

    @contextmanager
    def _noticing_absence(self, path: str) -> Iterator[None]:
        """Raise `FileNotFoundError` if a request fails and `path` is missing.

        The reply 550 stands for a lack of permission too, so only a listing shows that a path is missing.
        """
        try:
            yield
        except ftplib.error_perm as error:
            if not self._exists(path):
                raise FileNotFoundError(path) from error
            raise

    def _exists(self, path: str) -> bool:
        directory, name = posixpath.split(path)
        with suppress(FileNotFoundError):
            return not name or bool(self._facts(path)) or name in self._list(directory)
        return False

    @contextmanager
    def get(self, path: str, offset: int) -> Iterator[Body]:
        """Request a file from `offset` to its end."""
        facts = self._facts(path)
        size_bytes = int(facts["size"]) if facts else None
        start = offset if size_bytes is None else min(offset, size_bytes)
        with self._noticing_absence(path):
            data = self._ftp.transfercmd(f"RETR {path}", rest=start or None)
        with data:
            yield Body(data.recv, start, size_bytes, facts.get("modify", ""))
            # Servers disagree on their replies to a transfer that is cut short, so cutting it short costs the
            # connection. Reading a small rest is cheaper.
            discarded_bytes = 0
            while chunk := data.recv(_BLOCK_BYTES):
                discarded_bytes += len(chunk)
                if discarded_bytes > _DISCARDED_BYTES_MAX:
                    self.close()
                    return
            if isinstance(data, ssl.SSLSocket):
                data.unwrap()
        self._ftp.voidresp()

    def make_directory(self, path: str) -> None:
        """Create a directory whose parent exists."""
        self._ftp.mkd(path)

    def put(self, source: BinaryIO, path: str, on_sent: Callable[[], None]) -> None:
        """Write a file in place."""
        self._ftp.storbinary(f"STOR {path}", source, _BLOCK_BYTES, lambda _block: on_sent())
        # FTP marks the end of a file by closing the connection, so a server may take a broken upload for a whole one.
        facts = self._facts(path)
        if facts and int(facts["size"]) != source.tell():
            raise ConnectionError(f"the server has stored {facts['size']} of {source.tell()} bytes")

    def rename(self, path: str, new_path: str, *, may_replace: bool) -> None:
        """Rename a file."""
        if not may_replace and self._exists(new_path):
            raise FileExistsError(new_path)
        self._ftp.rename(path, new_path)

    def delete(self, path: str) -> None:
        """Delete a file."""
        with self._noticing_absence(path):
            self._ftp.delete(path)

    def close(self) -> None:
        """Close the connection."""
        self._ftp.close()


def _version(facts: dict[str, str]) -> Version:
    modified = facts.get("modify", "")
    modified_s = None
    with suppress(ValueError):
        modified_s = datetime.strptime(modified[:14], "%Y%m%d%H%M%S").replace(tzinfo=UTC).timestamp()
    return Version(int(facts["size"]), modified, modified_s)
