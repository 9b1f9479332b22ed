"""Stores files in S3, through boto3.

boto3's transfer manager uploads the files. botocore's own retries are turned off, because they are silent and end after
a number of attempts, not after a time. Each request goes through the caller's `retry` instead.
"""

import atexit
import base64
import hashlib
import io
import re
import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import boto3
import fsspec
from boto3.s3.transfer import TransferConfig, create_transfer_manager
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, IncompleteReadError
from botocore.parsers import ResponseParserError
from botocore.retries.standard import RetryContext, ThrottledRetryableChecker, TransientRetryableChecker
from urllib3.exceptions import ProtocolError, ReadTimeoutError

from kvstore.admin.background import CONCURRENCY
from kvstore.admin.file_systems import Retry, Transferred, Version, is_network_failure, is_untrusted_certificate
from kvstore.admin.remote.download import Body, Downloads, parse_extent

# Each timeout limits how long a connection may be silent, not how long a transfer may take. A first attempt is given up
# early, so that one lost connection does not hold up the archiver. Later attempts leave time for a slow storage.
FIRST_TIMEOUT_S = 10.0
TIMEOUT_S = 60.0
COMPLETION_TIMEOUT_S = 900.0  # S3's reference says that joining the parts of an upload can take several minutes
_ABORT_TIMEOUT_S: Final = 2.0  # short, because the process may have been told to stop

_PART_BYTES = 8 << 20  # boto3 makes the parts larger if a file would have too many
_UPLOAD_ID: Final = "?uploadId="  # stands between the file's name and the upload's id in the name of an unfinished file
_NOT_FOUND_CODES: Final = ("NoSuchKey", "NoSuchBucket", "NoSuchUpload")
# S3's answers to a request whose body was changed on its way.
_CORRUPTED_CODES: Final = ("BadDigest", "IncompleteBody", "XAmzContentSHA256Mismatch", "XAmzContentChecksumMismatch")
_AMAZON: Final = re.compile(r"https?://[^/]+\.(amazonaws\.com(\.cn)?|api\.aws)/?")
# botocore does not wrap urllib3's errors while it reads the body of an error response to a download.
_CUT_SHORT: Final = (IncompleteReadError, ResponseParserError, ProtocolError, ReadTimeoutError)

# For each method, a field that every real response of S3 has. botocore accepts any response with status 200, such as a
# proxy's sign-in page. Without a check for these fields, that page would look like an empty listing, a damaged file or
# a successful upload.
_REQUIRED_FIELDS: Final = {
    "list_objects_v2": "IsTruncated",
    "get_object": "ETag",
    "put_object": "ETag",
    "create_multipart_upload": "UploadId",
    "upload_part": "ETag",
    "complete_multipart_upload": "ETag",
}


class _Client:
    """Sends requests to one bucket, each with a timeout that suits it."""

    def __init__(self, bucket: str) -> None:
        self.bucket = bucket
        session = boto3.Session()
        # Over TLS, boto3 sends its checksum in the encoding `aws-chunked`. A server that does not know the encoding
        # stores it as part of the object. So other servers than Amazon's get the header Content-MD5, which all know.
        self._is_amazon = bool(_AMAZON.fullmatch(session.client("s3").meta.endpoint_url))
        checksums = None if self._is_amazon else "when_required"
        self._by_timeout = {}  # botocore sets the timeout for a whole client
        for timeout_s in (FIRST_TIMEOUT_S, TIMEOUT_S, COMPLETION_TIMEOUT_S, _ABORT_TIMEOUT_S):
            config = Config(
                connect_timeout=min(timeout_s, TIMEOUT_S),  # also applies while a request is being sent
                read_timeout=timeout_s,
                retries={"total_max_attempts": 1},
                max_pool_connections=2 * CONCURRENCY,
                request_checksum_calculation=checksums,
                response_checksum_validation=checksums,
            )
            self._by_timeout[timeout_s] = session.client("s3", config=config)
        self.meta = self._by_timeout[TIMEOUT_S].meta

    def send(self, method: str, timeout_s: float, **arguments: Any) -> Any:
        """Send one request. Raise `FileNotFoundError` only if S3 itself says that the object does not exist."""
        try:
            response = getattr(self._by_timeout[timeout_s], method)(**arguments | {"Bucket": self.bucket})
        except ClientError as error:
            if _code(error) == "NoSuchKey":
                raise FileNotFoundError(str(error)) from error
            if _status(error) == HTTPStatus.NOT_FOUND and _code(error) not in _NOT_FOUND_CODES:
                raise _not_from_s3("is a 404 without S3's error code") from error
            raise
        if (field := _REQUIRED_FIELDS.get(method)) and field not in response:
            raise _not_from_s3(f"has no {field}")
        return response

    def call(self, retry: Retry, method: str, *, timeout_s: float | None = None, **arguments: Any) -> Any:
        """Send a request until `retry` gives up."""
        timeouts_s = iter([FIRST_TIMEOUT_S])
        if "Body" in arguments and not self._is_amazon:
            digest = hashlib.md5(usedforsecurity=False)
            while chunk := arguments["Body"].read(1 << 20):
                digest.update(chunk)
            arguments["ContentMD5"] = base64.b64encode(digest.digest()).decode()

        def attempt() -> Any:
            if "Body" in arguments:
                arguments["Body"].seek(0)
            return self.send(method, timeout_s or next(timeouts_s, TIMEOUT_S), **arguments)

        return retry(attempt)


class Bucket(Downloads):
    """A `kvstore.admin.file_systems.Directory` for the URL `s3://BUCKET/PREFIX`."""

    def __init__(self, url: str) -> None:
        # Ignoring these settings could send a backup to another endpoint than its owner has chosen.
        if names := [*fsspec.config.conf.get("s3", ()), *fsspec.config.conf.get("s3a", ())]:
            raise ValueError(
                f"fsspec's settings for S3 ({', '.join(names)}) do not apply; remove them, and set the AWS_* variables"
            )
        parts = url.partition("://")[2].split("/")
        bucket_parts = 2 if parts[0].endswith(":accesspoint") else 1  # an access point's ARN has a slash
        self._client = _Client("/".join(parts[:bucket_parts]))
        path = "/".join(parts[bucket_parts:])
        self._prefix = f"{path}/" if path else ""

    def is_transient(self, error: BaseException) -> bool:
        """Return whether botocore would retry after `error`, a transfer was damaged, or the answer was not from S3."""
        if isinstance(error, ClientError):
            answer = SimpleNamespace(status_code=_status(error))
            if answer.status_code == HTTPStatus.TOO_MANY_REQUESTS:  # botocore retries it in its default mode
                return True
            if _code(error) in _CORRUPTED_CODES:
                return True
            context = RetryContext(1, parsed_response=error.response, http_response=answer)
        elif isinstance(error, _CUT_SHORT) or is_network_failure(error):
            return True
        elif is_untrusted_certificate(error):
            return False
        else:
            context = RetryContext(1, parsed_response={}, caught_exception=error)
        return any(each.is_retryable(context) for each in (TransientRetryableChecker(), ThrottledRetryableChecker()))

    def files(self, retry: Retry, *, after: str = "", page_size: int = 1000) -> Iterator[tuple[str, Version]]:
        """Yield the objects directly below the prefix."""
        read_page = partial(
            self._client.call, retry, "list_objects_v2", Prefix=self._prefix, Delimiter="/", MaxKeys=page_size
        )
        try:
            page = read_page(StartAfter=self._prefix + after) if after else read_page()
        except ClientError as error:
            if not after or self.is_transient(error):
                raise
            page = read_page()  # some buckets, such as those of S3 Express, can only be listed from the start
        while True:
            for entry in page.get("Contents", ()):
                name = entry["Key"].removeprefix(self._prefix)
                if name > after:  # this also skips a folder's marker object, whose name is empty
                    yield name, Version(entry["Size"], entry.get("ETag", ""), entry["LastModified"].timestamp())
            if not page["IsTruncated"]:
                return
            page = read_page(ContinuationToken=page["NextContinuationToken"])

    def unfinished_files(self, retry: Retry) -> Iterator[tuple[str, float | None]]:
        """Yield a name for each multipart upload that has been neither completed nor aborted."""
        position: dict[str, Any] = {}
        while True:
            page = self._client.call(retry, "list_multipart_uploads", Prefix=self._prefix, **position)
            for upload in page.get("Uploads", ()):
                name = upload["Key"].removeprefix(self._prefix)
                if "/" not in name:
                    began = upload.get("Initiated")
                    yield f"{name}{_UPLOAD_ID}{upload['UploadId']}", began.timestamp() if began else None
            if not page.get("IsTruncated"):
                return
            position = {key: page[f"Next{key}"] for key in ("KeyMarker", "UploadIdMarker") if f"Next{key}" in page}

    def exists(self, retry: Retry) -> bool:
        """Return whether any object is directly below the prefix."""
        return any(self.files(retry, page_size=1))

    @contextmanager
    def _get(self, name: str, offset: int, *, is_repeat: bool) -> Iterator[Body]:
        byte_range = {"Range": f"bytes={offset}-"} if offset else {}
        timeout_s = TIMEOUT_S if is_repeat else FIRST_TIMEOUT_S
        try:
            response = self._client.send("get_object", timeout_s, Key=self._prefix + name, **byte_range)
        except ClientError as error:
            if _code(error) != "InvalidRange":
                raise
            yield Body(io.BytesIO().read, offset, None, "")  # the object ends before `offset`
            return
        start, size_bytes = parse_extent(response.get("ContentRange"), response.get("ContentLength"))
        with closing(response["Body"]) as stream:
            yield Body(stream.read, start, size_bytes, response["ETag"])

    def write(self, retry: Retry, name: str, content: bytes | Path, progress: Transferred) -> None:
        """Create or replace an object. If a part of a large file fails, only that part is sent again."""
        _Upload(self._client, retry, self._prefix + name, progress).run(content)

    def create(self, retry: Retry, name: str, content: Path, progress: Transferred) -> None:
        """Create an object that must not exist. This needs no permission to read or to list objects."""
        try:
            _Upload(self._client, retry, self._prefix + name, progress, IfNoneMatch="*").run(content)
        except ClientError as error:
            if _code(error) == "PreconditionFailed":
                raise FileExistsError(name) from error
            if _status(error) == HTTPStatus.NOT_IMPLEMENTED:
                raise PermissionError(
                    "this service cannot protect an existing object from being overwritten (If-None-Match), so the "
                    "command must look first; grant it the permissions GetObject and ListBucket"
                ) from error
            raise

    def delete(self, retry: Retry, name: str) -> None:
        """Delete an object, or abort an upload that `unfinished_files` has named."""
        key, _, upload_id = (self._prefix + name).partition(_UPLOAD_ID)
        if not upload_id:
            self._client.call(retry, "delete_object", Key=key)
            return
        try:
            self._client.call(retry, "abort_multipart_upload", Key=key, UploadId=upload_id)
        except ClientError as error:
            if _code(error) != "NoSuchUpload":
                raise


class _Upload:
    """The upload of one object. boto3's transfer manager uses it as its client, and calls the public methods."""

    def __init__(self, client: _Client, retry: Retry, key: str, progress: Transferred, **condition: Any) -> None:
        self.meta = client.meta
        self._client = client
        self._call = partial(client.call, retry)
        self._key = key
        self._progress = progress
        self._condition = condition
        self._token = secrets.token_hex()  # stored with the object, to tell it from the object that it replaces
        self._upload_id = ""  # set while a multipart upload is unfinished
        self._sent_bytes = self._size_bytes = 0

    def run(self, content: bytes | Path) -> None:
        """Upload `content` in the calling thread. The manager's threads would keep a stopped process from exiting."""
        source = io.BytesIO(content) if isinstance(content, bytes) else str(content)
        self._size_bytes = len(content) if isinstance(content, bytes) else content.stat().st_size
        config = TransferConfig(
            multipart_threshold=2 * _PART_BYTES,
            multipart_chunksize=_PART_BYTES,
            use_threads=False,
            preferred_transfer_client="classic",
        )
        with create_transfer_manager(self, config) as manager:
            manager.upload(source, self._client.bucket, self._key, {"Metadata": {"upload": self._token}}).result()

    def put_object(self, **arguments: Any) -> Any:
        return self._publish("put_object", **arguments)

    def create_multipart_upload(self, **arguments: Any) -> Any:
        response = self._call("create_multipart_upload", **arguments)
        self._upload_id = response["UploadId"]
        # The archiver uploads in a daemon thread, which sees no exception when the process is stopped.
        atexit.register(self.abort_multipart_upload)
        return response

    def upload_part(self, **arguments: Any) -> Any:
        self._progress(self._sent_bytes, self._size_bytes)
        self._sent_bytes += len(arguments["Body"])
        # On a slow link, the connection seems silent while the end of the part waits in the kernel's buffer.
        return self._call("upload_part", timeout_s=TIMEOUT_S, **arguments)

    def complete_multipart_upload(self, **arguments: Any) -> Any:
        response = self._publish("complete_multipart_upload", timeout_s=COMPLETION_TIMEOUT_S, **arguments)
        atexit.unregister(self.abort_multipart_upload)
        return response

    def abort_multipart_upload(self, **_arguments: Any) -> None:
        """Try once to discard the parts, because S3 charges for storing them."""
        with suppress(BotoCoreError, ClientError, ResponseParserError, OSError):
            self._client.send("abort_multipart_upload", _ABORT_TIMEOUT_S, Key=self._key, UploadId=self._upload_id)
        atexit.unregister(self.abort_multipart_upload)

    def _publish(self, method: str, **arguments: Any) -> Any:
        """Send the request that makes the object appear."""
        try:
            return self._call(method, **arguments, **self._condition)
        except ClientError as error:
            # S3 also gives these errors if an earlier attempt has succeeded, and only its response was lost.
            if _code(error) in ("NoSuchUpload", "PreconditionFailed") and self._is_stored():
                return {}
            raise

    def _is_stored(self) -> bool:
        with suppress(ClientError, FileNotFoundError):  # a backup job may lack the permission to read
            response = self._call("get_object", Key=self._key)
            response["Body"].close()
            return self._token in response.get("Metadata", {}).values()
        return False


def _code(error: ClientError) -> str:
    return str(error.response.get("Error", {}).get("Code"))


def _status(error: ClientError) -> int:
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


def _not_from_s3(problem: str) -> ConnectionError:
    return ConnectionError(f"the response {problem}, so it is not from S3; check the endpoint and any proxy")
