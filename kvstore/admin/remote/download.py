"""Reads files from any storage that can send a file from a given offset, and continues a download that breaks."""

import io
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from kvstore.admin.file_systems import Retry, Transferred

_CHUNK_BYTES: Final = 256 << 10
_NO_END: Final = 1 << 63


class Body(NamedTuple):
    """The storage's answer to a request for a file."""

    read: Callable[[int], bytes]  # returns at most that many bytes, and none at the end
    start: int  # the offset of the first byte, which is 0 if the storage ignores the requested offset
    size_bytes: int | None  # the size of the whole file, if the storage tells it
    tag: str  # changes when the file is written


class Downloads(ABC):
    """The methods of a `Directory` that read a file."""

    @abstractmethod
    def _get(self, name: str, offset: int, *, is_repeat: bool) -> AbstractContextManager[Body]:
        """Request a file from `offset` to its end. `is_repeat` tells whether an earlier attempt has failed."""

    @abstractmethod
    def is_transient(self, error: BaseException) -> bool:
        """Return whether a request that failed with `error` may succeed if it is sent again."""

    def read(self, retry: Retry, name: str) -> bytes:
        """Download a file into memory, normally with one request."""
        return self.read_range(retry, name, 0, _NO_END)

    def read_range(self, retry: Retry, name: str, start: int, end: int) -> bytes:
        """Download a part of a file into memory."""
        content = io.BytesIO()
        self._download(retry, name, content, lambda *_: None, part=range(start, end))
        return content.getvalue()

    def size(self, retry: Retry, name: str) -> int:
        """Return the size of a file in bytes.

        This begins a download, because the answer to a HEAD request has no body. Only the body of a 404 shows whether
        it is from the storage, or from a gateway in front of it.
        """
        size_bytes = self._download(retry, name, io.BytesIO(), lambda *_: None, part=range(0))
        if size_bytes is None:
            raise ValueError("the server does not tell the size of the file")
        return size_bytes

    def fetch(self, retry: Retry, name: str, copy: Path, progress: Transferred) -> Path:
        """Download a file to the new file `copy`."""
        with copy.open("xb") as file:
            self._download(retry, name, file, progress, part=range(_NO_END))
        return copy

    def _download(self, retry: Retry, name: str, file: BinaryIO, progress: Transferred, *, part: range) -> int | None:
        """Copy the offsets `part` of the file `name` to the empty `file`, and return the size of the whole file."""
        answers: list[Body] = []  # the answer that supplied the first byte
        has_failed = False

        def read_rest() -> bool:
            """Append the missing bytes to `file`, and return whether it is complete."""
            nonlocal has_failed
            had_bytes = file.tell()
            offset = part.start + had_bytes
            try:
                with self._get(name, offset, is_repeat=has_failed) as body:
                    if not had_bytes:
                        answers[:] = [body]
                    elif (body.size_bytes, body.tag) != (answers[0].size_bytes, answers[0].tag):
                        file.seek(0)
                        file.truncate()
                        raise ConnectionError("the file was replaced during the download")
                    _copy(body, file, range(offset, part.stop), progress)
            except Exception as error:
                has_failed = True
                if file.tell() <= had_bytes or not self.is_transient(error):
                    raise
                return False  # an attempt that has made progress does not count against the time for retries
            return True

        while not retry(read_rest):
            pass
        return answers[0].size_bytes


def _copy(body: Body, file: BinaryIO, part: range, progress: Transferred) -> None:
    """Append the bytes of `body` that are at the offsets `part` to `file`."""
    end = part.stop if body.size_bytes is None else min(part.stop, body.size_bytes)
    offset = body.start
    while offset < end:
        chunk = body.read(min(_CHUNK_BYTES, end - offset))
        if not chunk:
            if body.size_bytes is None:
                return
            raise ConnectionError(f"the download ended after {offset} of {body.size_bytes} bytes")
        file.write(chunk[max(part.start - offset, 0) :])
        offset += len(chunk)
        progress(offset, body.size_bytes)


def parse_extent(content_range: str | None, content_length: str | int | None) -> tuple[int, int | None]:
    """Return `Body.start` and `Body.size_bytes`, given HTTP headers such as `bytes 100-999/1000` and `900`."""
    if not content_range:
        return 0, None if content_length is None else int(content_length)
    offsets, _, total = content_range.removeprefix("bytes ").partition("/")
    return int(offsets.partition("-")[0]), None if total == "*" else int(total)
