"""Downloads a backup from an `http://` or `https://` URL, such as a signed URL of a bucket."""

import io
import string
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.client import IncompleteRead
from pathlib import Path
from typing import Final, NoReturn
from urllib.error import HTTPError, URLError
from urllib.parse import quote, unquote_to_bytes, urlsplit
from urllib.request import Request, urlopen

from kvstore.admin.file_systems import TRANSIENT_STATUSES, Retry, Transferred, is_network_failure
from kvstore.admin.remote.download import Body, Downloads, parse_extent

TIMEOUT_S = 60.0  # how long a connection may be silent
_REASON_BYTES_MAX: Final = 400


class WebDirectory(Downloads):
    """A `kvstore.admin.file_systems.Directory` whose files can only be read."""

    def __init__(self, url: str) -> None:
        self._url = url

    def is_transient(self, error: BaseException) -> bool:
        """Return whether the connection has failed, or the server has asked for another attempt."""
        if isinstance(error, HTTPError):
            return error.code in TRANSIENT_STATUSES
        if isinstance(error, URLError) and isinstance(error.reason, OSError):
            error = error.reason
        return isinstance(error, IncompleteRead) or is_network_failure(error)

    @contextmanager
    def _get(self, name: str, offset: int, *, is_repeat: bool) -> Iterator[Body]:  # noqa: ARG002
        try:
            response = urlopen(_request(f"{self._url}/{name}", offset), timeout=TIMEOUT_S)  # noqa: S310 - HTTP only
        except HTTPError as error:
            with error:
                # The body says why a signed URL is refused, for example because it has expired.
                reason = " ".join(error.read(_REASON_BYTES_MAX).decode(errors="replace").split())
            if error.code == HTTPStatus.NOT_FOUND:
                raise FileNotFoundError(name) from error
            if error.code != HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                error.msg = f"{error.msg} {reason!r}" if reason else error.msg
                raise
            yield Body(io.BytesIO().read, offset, None, "")  # the file ends before `offset`
            return
        with response:
            headers = response.headers
            start, size_bytes = parse_extent(headers["Content-Range"], headers["Content-Length"])
            yield Body(response.read1, start, size_bytes, headers["ETag"] or headers["Last-Modified"] or "")

    def exists(self, retry: Retry) -> bool:  # noqa: ARG002
        """Return False, because a URL of a web server is always taken for a file."""
        return False

    def files(self, retry: Retry, *, after: str = "") -> NoReturn:
        """Raise, because HTTP has no listings."""
        raise NotImplementedError("the files of a web server cannot be listed; give the URL of one backup")

    unfinished_files = files

    def write(self, retry: Retry, name: str, content: bytes | Path, progress: Transferred) -> NoReturn:  # noqa: ARG002
        """Raise, because a web server may report success without storing anything."""
        self.delete(retry, name)

    create = write

    def delete(self, retry: Retry, name: str) -> NoReturn:
        """Raise, as `write` does."""
        raise NotImplementedError("the files of a web server can only be read")


def _request(url: str, offset: int) -> Request:
    """Return the request for `url` from `offset` on. Escapes in the URL stay as they are, as a signature needs."""
    parts = urlsplit(url)
    user, _, host = parts.netloc.rpartition("@")
    path, query = (quote(each, safe=string.punctuation) for each in (parts.path, parts.query))
    request = Request(parts._replace(netloc=host, path=path, query=query).geturl())  # noqa: S310 - HTTP only
    if offset:
        request.add_header("Range", f"bytes={offset}-")
    if user:
        credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
        request.add_unredirected_header("Authorization", f"Basic {b64encode(credentials).decode()}")
    return request
