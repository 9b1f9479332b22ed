"""Transfers files to and from S3, with a separate timeout and separate retries for each request.

s3fs provides the settings, the credentials and the connections, but its transfer methods are not used. They repeat
failed requests silently in three nested loops, can wait forever on an upload, and restart a large file if one of its
parts fails. Here each request has a timeout, and the caller decides how to repeat it.

The timeout adapts to the storage's speed. It is `TIMEOUT_MIN_S` plus a multiple of the duration of the last request in
the same *size class*. Class 0 has the requests that send less than 200 kB, class 1 less than 400 kB, class 2 less than
800 kB, and so on.
"""

import io
import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import ceil, inf
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeVar

import fsspec
from fsspec.asyn import sync

from kvstore.admin.background import CONCURRENCY
from kvstore.admin.file_systems import Retry, Transferred, Version

T = TypeVar("T")

TIMEOUT_MIN_S = 5.0
# A request's timeout is based on the recorded duration of the last request of similar size (see `_call`). Each request
# that times out raises that duration, up to this limit. The limit is for requests below 200 kB. It doubles at 200 kB,
# again at 400 kB, and so on.
_TOOK_MAX_S: Final = 10.0
# The timeout is `TIMEOUT_MIN_S` plus this many times the duration of the last request of similar size.
_TIMEOUT_FACTOR: Final = 4
_UNMEASURED_BYTES_PER_S: Final = 200_000  # the speed assumed for the first request of a size class

_PART_BYTES: Final = 8 << 20  # the size of one part of a multipart upload
_PARTS_MAX: Final = 10_000  # S3's limit
_CHUNK_BYTES: Final = 1 << 20  # the most that one read of a download returns
_ABORT_TIMEOUT_S: Final = 1.0

# For each method, a field that every real response of S3 has. botocore accepts any response with status 200, such as a
# proxy's sign-in page. Without a check for these fields, that page would look like an empty listing or a successful
# upload.
_REQUIRED_FIELDS: Final = {
    "list_objects_v2": "IsTruncated",
    "put_object": "ETag",
    "create_multipart_upload": "UploadId",
    "upload_part": "ETag",
    "complete_multipart_upload": "ETag",
}


class Bucket:
    """A `kvstore.admin.file_systems.Directory` for the URL `s3://BUCKET/PREFIX`."""

    def __init__(self, url: str) -> None:
        # Turn off the libraries' own retries and timeouts.
        config = fsspec.config.conf.get("s3", {}).get("config_kwargs", {}) | {
            "retries": {"total_max_attempts": 1},
            "connect_timeout": None,
            "read_timeout": None,
            "max_pool_connections": 2 * CONCURRENCY,
        }
        self._files, root = fsspec.url_to_fs(url, config_kwargs=config)
        self._files.retries = 1
        self._files.connect()
        self._name, path, _ = self._files.split_path(root)
        self._prefix = f"{path}/" if path else ""
        self._took_s: dict[int, float] = {}  # the duration of the last request, by size class

    def files(self, retry: Retry, *, after: str = "", page_size: int = 1000) -> Iterator[tuple[str, Version]]:
        """Yield the name, size and ETag of each object directly below the prefix, sorted by name."""
        position = {"StartAfter": self._prefix + after} if after else {}

        def read_page() -> Any:
            return self._call("list_objects_v2", Prefix=self._prefix, Delimiter="/", MaxKeys=page_size, **position)

        while True:
            page = retry(read_page)
            for entry in page.get("Contents", ()):
                name = entry["Key"].removeprefix(self._prefix)
                if name > after:  # this also skips a folder's marker object, whose name is empty
                    yield name, Version(entry["Size"], entry.get("ETag", ""), entry["LastModified"].timestamp())
            if not page["IsTruncated"]:
                return
            position = {"ContinuationToken": page["NextContinuationToken"]}

    def exists(self, retry: Retry) -> bool:
        """Return whether any object is directly below the prefix."""
        return any(self.files(retry, page_size=1))

    def read(self, retry: Retry, name: str) -> bytes:
        """Download an object into memory, normally with one request."""
        content = io.BytesIO()
        self._download(retry, name, content, lambda *_: None)
        return content.getvalue()

    def size(self, retry: Retry, name: str) -> int:
        """Return the size of an object in bytes."""
        return int(retry(partial(self._call, "head_object", Key=self._prefix + name))["ContentLength"])

    def read_range(self, retry: Retry, name: str, start: int, end: int) -> bytes:
        """Download a part of an object into memory."""
        content = io.BytesIO()
        self._download(retry, name, content, lambda *_: None, offset=start, limit_bytes=end - start)
        return content.getvalue()[: end - start]

    def fetch(self, retry: Retry, name: str, copy: Path, progress: Transferred) -> Path:
        """Download an object to a new file."""
        with copy.open("xb") as file:
            self._download(retry, name, file, progress)
        return copy

    def _download(
        self,
        retry: Retry,
        name: str,
        file: BinaryIO,
        progress: Transferred,
        *,
        offset: int = 0,
        limit_bytes: float = inf,
    ) -> None:
        """Copy an object from `offset` on to an empty file, until the object ends or the file has `limit_bytes`.

        After a failure, continue with the first byte that is missing.
        """
        first_response: dict[str, Any] = {}  # the response that supplied the file's first byte

        def read_rest() -> bool:
            """Request the missing bytes, append them to the file, and return whether the file is complete."""
            start = file.tell()
            byte_range = {"Range": f"bytes={offset + start}-"} if offset + start else {}
            response = self._call("get_object", Key=self._prefix + name, **byte_range)
            try:
                if not start:
                    first_response.update(response)
                elif response.get("ETag") != first_response.get("ETag") or "ContentRange" not in response:
                    file.seek(0)
                    file.truncate()
                    raise ConnectionError("the object was replaced during the download")
                while file.tell() < min(first_response["ContentLength"], limit_bytes):
                    try:
                        chunk = self._read_chunk(response["Body"])
                    except Exception:
                        if file.tell() == start:
                            raise
                        return False  # an attempt that has made progress does not count as failed
                    file.write(chunk)
                    progress(file.tell(), first_response["ContentLength"])
                return True
            finally:
                self._files.loop.call_soon_threadsafe(response["Body"].close)

        while not retry(read_rest):
            pass

    def write(self, retry: Retry, name: str, content: bytes | Path, progress: Transferred) -> None:
        """Create or replace an object.

        A large file is uploaded in parts, with one part in memory at a time. If a part fails, only that part is sent
        again.
        """
        with io.BytesIO(content) if isinstance(content, bytes) else content.open("rb") as file:
            self._upload(retry, name, file, progress)

    def create(self, retry: Retry, name: str, content: Path, progress: Transferred) -> None:
        """Create an object that must not exist. This needs no permission to read or to list objects."""
        try:
            with content.open("rb") as file:
                self._upload(retry, name, file, progress, IfNoneMatch="*")
        except OSError as error:
            if getattr(error.__cause__, "response", {}).get("Error", {}).get("Code") == "PreconditionFailed":
                raise FileExistsError(name) from error
            raise

    def _upload(self, retry: Retry, name: str, file: BinaryIO, progress: Transferred, **condition: str) -> None:
        def call(method: str, **arguments: Any) -> Any:
            return retry(partial(self._call, method, Key=self._prefix + name, **arguments))

        size_bytes = file.seek(0, os.SEEK_END)
        file.seek(0)
        if size_bytes < 2 * _PART_BYTES:
            call("put_object", Body=file.read(), **condition)
            return

        part_bytes = max(_PART_BYTES, ceil(size_bytes / _PARTS_MAX))
        # Tag the upload with a random token. If the response that completes the upload is lost, the token shows whether
        # the stored object is the new one. The size would not show that, because the old object often has the same
        # size.
        token = secrets.token_hex()
        upload_id = call("create_multipart_upload", Metadata={"upload": token})["UploadId"]
        parts: list[dict[str, Any]] = []
        try:
            while part := file.read(part_bytes):
                progress(file.tell() - len(part), size_bytes)
                number = len(parts) + 1
                response = call("upload_part", UploadId=upload_id, PartNumber=number, Body=part)
                parts.append({"PartNumber": number, "ETag": response["ETag"]})
            try:
                call("complete_multipart_upload", UploadId=upload_id, MultipartUpload={"Parts": parts}, **condition)
            # S3 no longer knows this upload. An earlier attempt may have completed it, and only the response was lost.
            # If the stored object has this upload's token, the upload has succeeded.
            except FileNotFoundError:
                if token not in call("head_object").get("Metadata", {}).values():
                    raise
        except BaseException:
            # Abort the upload, because S3 charges for storing the parts of an unfinished upload.
            with suppress(Exception):
                arguments = {"Bucket": self._name, "Key": self._prefix + name, "UploadId": upload_id}
                self._files.call_s3("abort_multipart_upload", timeout=_ABORT_TIMEOUT_S, **arguments)
            raise

    def delete(self, retry: Retry, name: str) -> None:
        """Delete an object if it exists."""
        retry(partial(self._call, "delete_object", Key=self._prefix + name))

    def _call(self, method: str, **arguments: Any) -> Any:
        """Make one request to S3 with an adaptive timeout, and record its duration."""
        request = partial(self._files.call_s3, method, Bucket=self._name, **self._files.req_kw, **arguments)
        size_bytes = len(arguments.get("Body", b""))
        size_class = (size_bytes // _UNMEASURED_BYTES_PER_S).bit_length()
        began = time.monotonic()
        took_s = self._took_s.get(size_class, size_bytes / _UNMEASURED_BYTES_PER_S)
        try:
            response = _wait(request, TIMEOUT_MIN_S + _TIMEOUT_FACTOR * took_s)
        except TimeoutError:
            # The storage may be working, but more slowly than before. Record half of the elapsed time as the request's
            # duration. Multiplied by `_TIMEOUT_FACTOR` (4), that gives the next attempt about twice as much time.
            self._took_s[size_class] = min((time.monotonic() - began) / 2, _TOOK_MAX_S * 2**size_class)
            raise
        self._took_s[size_class] = time.monotonic() - began
        if (field := _REQUIRED_FIELDS.get(method)) and field not in response:
            raise ConnectionError(
                f"the response has no {field}, so it is not from S3; check the endpoint and any proxy"
            )
        return response

    def _read_chunk(self, body: Any) -> bytes:
        """Return the next bytes of `body` as soon as any have arrived.

        The timeout therefore stops a download that has stalled, but not a download that is merely slow.
        """
        read = partial(sync, self._files.loop, body.read, _CHUNK_BYTES)
        timeout_s = TIMEOUT_MIN_S + _TIMEOUT_FACTOR * self._took_s.get(0, 0.0)
        chunk = _wait(read, timeout_s)
        if not chunk:
            raise ConnectionError("the response ended early")
        return bytes(chunk)


def _wait(request: Callable[..., T], timeout_s: float) -> T:
    try:
        return request(timeout=timeout_s)
    except TimeoutError:  # fsspec's error has no message
        raise TimeoutError(f"no answer in {timeout_s:.0f} s") from None
