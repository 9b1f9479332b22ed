"""Reads and writes backups and archives, in a local directory or in object storage.

`Location` wraps a `kvstore.admin.file_systems.Directory`. It adds retries, translates the storage library's errors, and
keeps the secrets in a URL out of messages. No other layer retries requests to object storage. `fetched` handles a
single backup that the user gives as a path, a URL or `-`.
"""

import errno
import io
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final, TypeAlias, TypeVar
from urllib.parse import unquote

import fsspec
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import infer_storage_options
from kvcommon.limits import read_limited
from tenacity import RetryCallState, Retrying, retry_if_exception, wait_random_exponential

from kvstore.admin.errors import AdminError, UnusableBackup, install_command
from kvstore.admin.file_systems import BUCKET_SCHEMES, Directory, FsspecDirectory, LocalDirectory
from kvstore.admin.file_systems import Version as Version  # noqa: PLC0414
from kvstore.admin.remote.file_servers import Connection, ServerDirectory
from kvstore.admin.remote.ftp import FtpConnection
from kvstore.admin.remote.web import WebDirectory
from kvstore.admin.scratch import scratch_directory
from kvstore.system.safe_paths import resolve_directory

T = TypeVar("T")

Warn: TypeAlias = Callable[[str], None]
Progress: TypeAlias = Callable[[str, int, int | None], None]
"""A progress callback. It receives a description of the activity, the amount done, and the total if it is known."""

_EXTRAS: Final = {"s3": "s3", "s3a": "s3", "sftp": "sftp", "ssh": "sftp"}  # the package's extra that a scheme needs
PATIENCE_S = 120.0  # how long a failing request is retried
_RETRY_MIN_S = 0.1  # the longest first pause between attempts; it doubles up to the maximum
_RETRY_MAX_S = 2.0
_WARNING_INTERVAL_S: Final = 10.0
_JSON_BYTES_MAX: Final = 16 << 20

# Matches the secrets in a URL: the password, which is between a colon and an @, and the query string.
_SECRET: Final = re.compile(r"(?<=:)(?!//|:\w+://).*(?=@)|(?<=\?).*", re.DOTALL)
# The user and the password of a server. A password may have a slash, unless its beginning could be a port.
_LOGIN: Final = re.compile(r"([^/]*|[^/:\[]*:(?!\d*/)[^@]*)@")
_WORD: Final = re.compile(r"[^\W_]+")


class StorageUnavailable(AdminError):
    """The storage failed to read or write a file. The file itself may be intact."""


class StorageRefused(StorageUnavailable):
    """The storage answered with an error that retrying cannot fix, such as a lack of permission."""


class Location:
    """A directory, given as a path or as a URL such as `s3://bucket/prefix`.

    A file that is being written appears in the directory only when it is complete and durable. If a request to object
    storage fails with an error that may be temporary, the request is retried for `PATIENCE_S`. After that, the method
    raises `StorageUnavailable`.

    Args:
        warn: Called every few seconds while requests are being retried.
        progress: Called during listings and transfers of large files.
        is_private: If true and `url` is a local directory, create the directory if it is missing, and refuse it if
            another user created it or can change it. Both steps are repeated at each access, since the directory may
            have been deleted meanwhile.

    Attributes:
        url: The URL for messages, without its secrets.
        local_path: The directory on this machine that the URL leads to, if any.
        is_bucket: Whether the directory is in object storage, and not on a disk or a file server.
    """

    def __init__(
        self,
        url: str,
        warn: Warn = lambda _text: None,
        progress: Progress = lambda *_: None,
        *,
        is_private: bool = False,
    ) -> None:
        check_url(url)
        self._url = url.rstrip("/") or "/"
        self.url = hide_secrets(self._url)
        self._warn = warn
        self._warned_at = -inf
        self._progress = progress
        try:
            self._directory, self.local_path = _open_directory(self._url)
        except Exception as error:  # Some storage libraries already connect at this point, so any error is possible.
            extra = _EXTRAS.get(url.partition("://")[0])
            remedy = f"; run {install_command(extra)}" if extra and isinstance(error, ImportError) else ""
            raise AdminError(f"cannot use {self.url}: {self._explain(error)}{remedy}") from None
        is_on_disk = isinstance(self._directory, LocalDirectory)
        self.is_bucket = not is_on_disk and not isinstance(self._directory, ServerDirectory)
        self._is_private_directory = is_private and is_on_disk
        if is_private and self.local_path is not None and not is_on_disk:
            raise AdminError(f"cannot use {self.url}: give a local directory by its path, not through another protocol")
        self._check_directory()

    def _check_directory(self) -> None:
        """If the directory must be private, create it if necessary, and check that no other user controls it."""
        if self._is_private_directory and self.local_path is not None:
            resolve_directory(self.local_path, created=[])

    def versions(self, after: str = "") -> dict[str, Version]:
        """List the files whose names sort after `after`. A missing directory counts as empty."""
        versions = {}
        with self._errors(""), suppress(FileNotFoundError):
            for name, version in self._directory.files(partial(self._retry, ""), after=after):
                versions[name] = version
                self._progress("listing files", len(versions), None)
        return versions

    def describe(self, name: str) -> str:
        """Return the URL of a file, for messages."""
        return hide_secrets(f"{self._url}/{name}")

    def is_directory(self) -> bool:
        """Return whether the URL names a directory, or a prefix of objects."""
        with self._errors(""), suppress(FileNotFoundError):
            return self._directory.exists(partial(self._retry, ""))
        return False

    def read(self, name: str) -> bytes | None:
        """Return the contents of a small file, or None if it is missing. Raise `InputTooLarge` for a huge JSON file."""
        retry = partial(self._retry, name)
        with self._errors(name):
            try:
                if not name.endswith(".json"):  # a segment is as large as the writes in it
                    return self._directory.read(retry, name)
                content = self._directory.read_range(retry, name, 0, _JSON_BYTES_MAX + 1)
            except FileNotFoundError:
                return None
        return read_limited(io.BytesIO(content), limit_bytes=_JSON_BYTES_MAX, subject=self.describe(name))

    def read_range(self, name: str, start: int, end: int) -> bytes | None:
        """Return a file's bytes from the offset `start` up to `end` or the file's end, or None if it is missing."""
        with self._errors(name), suppress(FileNotFoundError):
            return self._directory.read_range(partial(self._retry, name), name, start, end)
        return None

    def size(self, name: str) -> int | None:
        """Return the size of a file in bytes, or None if it is missing."""
        with self._errors(name), suppress(FileNotFoundError):
            return self._directory.size(partial(self._retry, name), name)
        return None

    @contextmanager
    def fetched(self, name: str) -> Iterator[Path]:
        """Yield the path of a local file with the contents of the backup `name`, downloading it if necessary.

        Raises:
            UnusableBackup: If the backup is missing.
            OSError: If the temporary directory has too little free space for the download.
        """
        with _temporary_copy(self.describe(name)) as copy:
            path = None
            with self._errors(name, copy=copy), suppress(FileNotFoundError):
                progress = partial(self._progress, "downloading a backup")
                path = self._directory.fetch(partial(self._retry, name), name, copy, progress)
            if path is None:
                raise UnusableBackup(f"{self.describe(name)} does not exist")
            yield path

    def write(self, name: str, content: bytes | Path) -> None:
        """Create or replace a file. Pass large contents as the path of a local file."""
        progress = partial(self._progress, "uploading a backup")
        with self._errors(name):
            self._directory.write(partial(self._retry, name), name, content, progress)
        if isinstance(content, Path):
            self._check_stored(name, content)

    def create(self, name: str, content: Path) -> bool:
        """Create a file. If it exists, leave it unchanged and return False."""
        progress = partial(self._progress, "uploading a backup")
        with self._errors(name):
            try:
                self._directory.create(partial(self._retry, name), name, content, progress)
            except FileExistsError:
                return False
        self._check_stored(name, content)
        return True

    def _check_stored(self, name: str, content: Path) -> None:
        """Compare the size of an uploaded object with what was sent. File servers' connections do that themselves."""
        sent_bytes = content.stat().st_size
        with suppress(StorageRefused):  # a backup job may be allowed only to write
            if self.is_bucket and (stored_bytes := self.size(name) or 0) != sent_bytes:
                raise StorageUnavailable(
                    f"{self.describe(name)} has {stored_bytes} bytes, but {sent_bytes} were sent; do not rely on it. "
                    "Check the server, any proxy in front of it, and that no other job writes to the same name"
                )

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""
        with self._errors(name), suppress(FileNotFoundError):
            self._directory.delete(partial(self._retry, name), name)

    def unfinished_files(self, *, before_s: float | None = None) -> list[str]:
        """List what interrupted writes have left: partial files, or S3's unfinished uploads. `delete` removes them.

        With `before_s`, list only the writes that are known to be older than that Unix time.
        """
        with self._errors(""), suppress(FileNotFoundError):
            return [
                name
                for name, time_s in self._directory.unfinished_files(partial(self._retry, ""))
                if before_s is None or (time_s is not None and time_s < before_s)
            ]
        return []

    def _retry(self, name: str, attempt: Callable[[], T]) -> T:
        """Call `attempt` with backoff until it succeeds, is refused, or has been failing for `PATIENCE_S`.

        `name` is the file to mention in warnings, or empty for the directory itself.
        """
        give_up_at = inf

        def is_time_up(_state: RetryCallState) -> bool:
            # `stop_after_delay` counts from the first attempt's start, so it would never repeat a long transfer.
            nonlocal give_up_at
            give_up_at = min(give_up_at, time.monotonic() + PATIENCE_S)
            return time.monotonic() >= give_up_at

        def warn(state: RetryCallState) -> None:
            now = time.monotonic()
            error = state.outcome and state.outcome.exception()
            if error and now >= self._warned_at + _WARNING_INTERVAL_S:
                self._warned_at = now
                self._warn(f"{self._failure(name, error)}; trying again for up to {give_up_at - now:.0f} s")

        return Retrying(
            retry=retry_if_exception(self._directory.is_transient),
            wait=wait_random_exponential(multiplier=_RETRY_MIN_S, max=_RETRY_MAX_S),
            stop=is_time_up,
            before_sleep=warn,
            reraise=True,
        )(attempt)

    @contextmanager
    def _errors(self, name: str, *, copy: Path | None = None) -> Iterator[None]:
        """Convert a storage library's errors about the file `name` to `StorageRefused` or `StorageUnavailable`.

        For a download, `copy` is the local file that is written. A full disk then raises `OSError` instead.
        """
        try:
            self._check_directory()
            yield
        except Exception as error:  # each storage library has exception types of its own
            if copy is not None and getattr(error, "errno", None) == errno.ENOSPC:
                raise OSError(errno.ENOSPC, "not enough disk space for the download; set TMPDIR", str(copy)) from None
            if not self._directory.is_transient(error):
                raise StorageRefused(self._failure(name, error)) from None
            remedy = f"gave up after {PATIENCE_S:g} s; try again when the storage answers"
            raise StorageUnavailable(f"{self._failure(name, error)}; {remedy}") from None

    def _failure(self, name: str, error: BaseException) -> str:
        return f"cannot access {self.describe(name)}: {self._explain(error, name)}"

    def _explain(self, error: BaseException, name: str = "") -> str:
        """Describe a storage library's error without revealing secrets.

        The error may quote parts of the URL, so every word that occurs in the URL's password or query is masked.
        """
        secrets = "" if is_local(self._url) else " ".join(_SECRET.findall(f"{self._url}/{name}"))
        secret_words = set(_WORD.findall(f"{secrets} {unquote(secrets)}".lower()))

        def mask(word: re.Match[str]) -> str:
            return "***" if word[0].lower() in secret_words else word[0]

        return _WORD.sub(mask, f"{type(error).__name__}: {error}")


def _open_directory(url: str) -> tuple[Directory, Path | None]:
    """Return the directory at `url`, and its path on this machine if it has one."""
    match "" if is_local(url) else url.partition("://")[0]:
        case "s3" | "s3a":
            from kvstore.admin.remote.bucket import Bucket  # noqa: PLC0415  # boto3 is optional

            return Bucket(url), None
        case "sftp" | "ssh":
            from kvstore.admin.remote.sftp import SftpConnection  # noqa: PLC0415  # paramiko is optional

            return _open_server(SftpConnection, url), None
        case "ftp":
            return _open_server(FtpConnection, url), None
        case "http" | "https":
            return WebDirectory(url), None
    # Behind a layer such as `simplecache::`, fsspec would share one connection between threads.
    if re.search(r"::(ftp|sftp|ssh)://", url):
        raise ValueError("give the server's URL by itself, without another protocol in front")
    file_system, root = fsspec.url_to_fs(url, use_listings_cache=False)
    kind = LocalDirectory if isinstance(file_system, LocalFileSystem) else FsspecDirectory
    return kind(file_system, root), _find_local_path(file_system, root)


def _open_server(connect: Callable[[str, str, str], Connection], url: str) -> Directory:
    """Split off the user and the password first, because a URL parser would end the host at a #, ? or / in them."""
    scheme, _, address = url.partition("://")
    user = password = ""
    if login := _LOGIN.match(address):
        user, _, password = login[1].partition(":")
        url = f"{scheme}://{address[login.end() :]}"
    return ServerDirectory(partial(connect, url, user, password), infer_storage_options(url)["path"])


def _find_local_path(files: fsspec.AbstractFileSystem, path: str) -> Path | None:
    """Return the local path that `path` refers to in the file system `files`, or None if the file system is remote.

    A layer on top of the local file system, such as a cache, counts as local.
    """
    if isinstance(files, LocalFileSystem):
        return Path(fsspec.core.strip_protocol(path))
    if isinstance(files, DirFileSystem):
        path = f"{files.path}/{path}"
    inner = getattr(files, "fs", None) or getattr(files, "sync_fs", None)
    return None if inner is None else _find_local_path(inner, path)


def hide_secrets(url: str) -> str:
    """Mask a URL's password and its query, which may hold a signature. A plain path is returned unchanged."""
    return url if is_local(url) else _SECRET.sub("***", url)


def is_local(target: str) -> bool:
    """Return whether `target` is a plain path, rather than a URL or `-`."""
    return target != "-" and "://" not in target


@contextmanager
def temporary_file() -> Iterator[Path]:
    """Yield an unused path in a private temporary directory."""
    with scratch_directory() as directory:
        yield directory / "backup.db"


def check_url(url: str) -> None:
    """Raise `AdminError` for a path or URL that a typo or an unset shell variable has made point to the wrong place.

    Examples are an empty path, `s3:/bucket` with only one slash, and `s3:///prefix` without a bucket.
    """
    if not url.strip():
        raise AdminError("the path is empty; give a path or a URL")
    scheme, _, rest = url.partition(":")
    has_one_slash = re.match(r"/[^/]", rest) and scheme != "file" and scheme in fsspec.available_protocols()
    lacks_bucket = scheme in BUCKET_SCHEMES and re.match(r"//(/|$)", rest)
    if has_one_slash or lacks_bucket:
        raise AdminError(f"cannot use {hide_secrets(url)}: expected {scheme}:// and then the name of a bucket or host")


@contextmanager
def fetched(source: str, warn: Warn, progress: Progress) -> Iterator[Path]:
    """Yield the path of a local file with the contents of `source`, which is a path, a URL or `-` (standard input)."""
    if is_local(source):
        yield Path(source)
    elif source == "-":
        with _temporary_copy("standard input") as path:
            with path.open("xb") as file:
                shutil.copyfileobj(sys.stdin.buffer, file)
            yield path
    else:
        location, name = split_url(source, warn, progress)
        with location.fetched(name) as path:
            yield path


def split_url(url: str, warn: Warn, progress: Progress) -> tuple[Location, str]:
    """Split the URL of a file into its directory and its name."""
    directory, _, name = url.rpartition("/")
    # In a URL such as `ftp://user:pass/word@host`, the last slash is inside the password. Such a URL has no file name.
    if "@" in name and hide_secrets(url) != f"{hide_secrets(directory)}/{name}":
        raise AdminError(f"{hide_secrets(url)} must end with a file name")
    # Refuse a URL such as `s3://backup.db`. fsspec would treat the part before the file name as the local directory
    # `./s3:`.
    if directory.endswith((":/", "://")):
        raise AdminError(f"{hide_secrets(url)} must name a bucket, host or directory, and then a file")
    return Location(directory, warn, progress), name


@contextmanager
def _temporary_copy(source: str) -> Iterator[Path]:
    """Yield a temporary path for a copy of `source`.

    If the block raises an `AdminError` that mentions the temporary path, the message is changed to show `source`.
    """
    with temporary_file() as path:
        try:
            yield path
        except AdminError as error:
            error.args = (str(error).replace(str(path), source),)
            raise
