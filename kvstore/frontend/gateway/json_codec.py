"""Conversion between protobuf messages and JSON, compatible with etcd's gateway.

Output uses the `.proto` field names, strings for 64-bit integers, base64 for bytes and names for enums. Zero values are
omitted; clients would take `"TTL": "0"` to mean that a lease still exists. Input may use any form of the proto3 JSON
mapping, and unknown fields are ignored. Unknown enum names and invalid base64 are rejected, because protobuf's parser
drops them silently: a comparison with `"GREATR"` would test for equality.
"""

import asyncio
import json
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any, Final, TypeVar

from google.protobuf import json_format
from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import RangeResponse
from kvproto.status import Code

from kvstore.api import ApiError, Method

_HTTP_STATUS: Final = {
    Code.CANCELLED: 408,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
    Code.UNAUTHENTICATED: 401,
}

REQUESTS_PER_BODY_MAX: Final = 1024
_LARGE_BYTES: Final = 16 << 10  # messages of this size or more are converted in the worker thread
_QUEUED_BYTES_MAX: Final = 128 << 20

_NON_WHITESPACE: Final = re.compile(r"[^ \t\r\n]")
_BASE64: Final = re.compile(r"[\w+/\r\n-]*+=*+[\r\n]*+", re.ASCII)  # standard or URL-safe; etcd allows line breaks
_decoder: Final = json.JSONDecoder()

T = TypeVar("T")


def encode_message(message: Message) -> bytes:
    """Encode a message as one line of JSON, without a trailing newline."""
    return _dump(json_format.MessageToDict(message, preserving_proto_field_name=True))


def _encode_range_parts(parts: list[bytes]) -> bytes:
    """Encode a range response one serialized part at a time, so that no single call holds the GIL for long."""
    # The last part has the header and the count. The others have only key-value pairs.
    pieces = [encode_message(RangeResponse.FromString(parts[-1])).removesuffix(b"}")]
    for index, part in enumerate(parts[:-1]):
        pairs = encode_message(RangeResponse.FromString(part)).removeprefix(b'{"kvs":[').removesuffix(b"]}")
        pieces += (b"," if index else b',"kvs":[', pairs)
    return b"".join((*pieces, b"]}"))


def decode_requests(body: bytes, method: Method) -> list[Message]:
    """Decode one request per JSON value in `body`.

    Returns:
        At least one request: an empty body counts as an empty request.

    Raises:
        ApiError: If the body is invalid or has more than `REQUESTS_PER_BODY_MAX` values.
    """
    requests: list[Message] = []
    try:
        text, position = body.decode("utf-8"), 0
        while (start := _NON_WHITESPACE.search(text, position)) is not None:
            if len(requests) == REQUESTS_PER_BODY_MAX:
                raise ApiError(Code.INVALID_ARGUMENT, f"more than {REQUESTS_PER_BODY_MAX} values in the body")
            value, position = _decoder.raw_decode(text, start.start())
            _check_and_normalize(value, method.request_class.DESCRIPTOR)
            requests.append(json_format.ParseDict(value, method.request_class(), ignore_unknown_fields=True))
    except (json_format.ParseError, AttributeError, TypeError, ValueError, RecursionError) as error:
        name = method.request_class.__name__
        raise ApiError(Code.INVALID_ARGUMENT, f"invalid JSON for {name}: {error}") from None
    return requests or [method.request_class()]


def _check_and_normalize(value: object, descriptor: Any) -> None:
    """Reject enum names and base64 text that protobuf's parser would silently drop.

    Also convert base64 to the URL-safe alphabet. Protobuf uses Python's URL-safe decoder, and Python 3.15 deprecates
    "+" and "/" in that decoder's input.

    Raises:
        ValueError: If `value` is not an object, or has such a field.
    """
    if not isinstance(value, dict):
        raise ValueError("an object is expected")
    fields = _checked_fields(descriptor)
    for name, field_value in value.items():
        name.encode()  # raises ValueError for an unpaired surrogate, for which protobuf raises SystemError
        expected = fields.get(name)
        if expected is None or field_value is None:
            continue
        for item in field_value if isinstance(field_value, list) else (field_value,):
            if not isinstance(expected, re.Pattern):
                _check_and_normalize(item, expected)
            elif isinstance(item, str) and not expected.fullmatch(item):
                raise ValueError(f"{name} cannot be {item[:40]!r}")
            elif isinstance(item, bool | float):
                raise ValueError(f"{name} cannot be {item}")
        if expected is _BASE64 and isinstance(field_value, str):
            value[name] = field_value.replace("+", "-").replace("/", "_")


@cache
def _checked_fields(descriptor: Any) -> dict[str, Any]:
    """Map each field's proto and camelCase names to a descriptor (messages) or a validity pattern (enums, bytes)."""
    fields: dict[str, Any] = {}
    for field in descriptor.fields:
        if field.enum_type is not None:
            expected = re.compile("|".join([*field.enum_type.values_by_name, r"-?[0-9]+"]))
        else:
            expected = _BASE64 if field.type == field.TYPE_BYTES else field.message_type
        if expected is not None:
            fields[field.name] = fields[field.json_name] = expected
    return fields


def http_status(api_error: ApiError) -> int:
    """Return the HTTP status that etcd's gateway uses for the error's gRPC code."""
    return _HTTP_STATUS.get(api_error.code, 500)


def encode_error(api_error: ApiError) -> bytes:
    """Encode the error of a unary call in etcd's format, which has the message in two fields."""
    return _dump({"error": api_error.message, "message": api_error.message, "code": api_error.code.value})


def encode_stream_error(api_error: ApiError) -> bytes:
    """Encode the error that ends a stream."""
    code, http_code = api_error.code.value, http_status(api_error)
    return _dump({"error": {"grpc_code": code, "http_code": http_code, "message": api_error.message}})


def _dump(value: object) -> bytes:
    # An error message may quote client input with unpaired surrogates, which UTF-8 cannot encode.
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode(errors="replace")


class JsonConverter:
    """Converts large messages in one worker thread that all connections share.

    Protobuf's JSON mapping is pure Python and can take seconds. On the event loop it would delay heartbeats.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="json")
        self._queued_bytes = 0

    def can_buffer_response(self) -> bool:
        """Return whether the worker thread's queue has room for another response."""
        return self._queued_bytes <= _QUEUED_BYTES_MAX

    async def decode_requests(self, body: bytes, method: Method) -> list[Message]:
        """Run `decode_requests` without blocking the event loop."""
        return await self._run(len(body), lambda: decode_requests(body, method))

    async def encode_message(self, message: Message | list[bytes]) -> bytes:
        """Run `encode_message` without blocking the event loop. A list is a range response in serialized parts."""
        if isinstance(message, list):
            return await self._run(sum(map(len, message)), lambda: _encode_range_parts(message))
        return await self._run(message.ByteSize(), lambda: encode_message(message))

    async def _run(self, size: int, work: Callable[[], T]) -> T:
        if size < _LARGE_BYTES:
            return work()
        self._queued_bytes += size
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        finally:
            self._queued_bytes -= size
