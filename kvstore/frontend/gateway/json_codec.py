"""Messages as JSON text, by protobuf's own mapping as etcd uses it.

Names are those of the ``.proto`` files. 64-bit integers go out as strings, bytes as base64, enums by name, and what is
zero is left out: a lease's ``"TTL": "0"`` would say that it lives. What comes in may be written in any way that the
mapping knows, and fields that nobody knows are ignored. Values that nobody knows are not: protobuf's parser passes over
them in silence, and a comparison by ``"GREATR"`` would be one for equality.

JSON in and out, without holding up the event loop: what is large is converted in a thread, one text at a time.

protobuf's mapping is written in Python: a large request takes seconds, in which a leader would have to be silent.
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
    Code.FAILED_PRECONDITION: 412,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
    Code.UNAUTHENTICATED: 401,
}
"""As etcd's gateway has it; 500 for all others."""

VALUES_MAX: Final = 1024
"""In one body."""

_NON_WHITESPACE: Final = re.compile(r"[^ \t\r\n]")
_BASE64: Final = re.compile(r"[\w+/\r\n-]*+=*+[\r\n]*+", re.ASCII)
"""Either alphabet; ends of lines are allowed, as by etcd."""

_decoder: Final = json.JSONDecoder()


def encode_message(message: Message) -> bytes:
    """One line, without its end."""
    return _dump(json_format.MessageToDict(message, preserving_proto_field_name=True))


def decode_requests(body: bytes, method: Method) -> list[Message]:
    """One message per JSON value; an empty body is an empty message. Raises ApiError."""
    requests: list[Message] = []
    try:
        text, position = body.decode("utf-8"), 0
        while (start := _NON_WHITESPACE.search(text, position)) is not None:
            if len(requests) == VALUES_MAX:
                raise ApiError(Code.INVALID_ARGUMENT, f"more than {VALUES_MAX} values in the body")
            value, position = _decoder.raw_decode(text, start.start())
            _check(value, method.request_class.DESCRIPTOR)
            requests.append(json_format.ParseDict(value, method.request_class(), ignore_unknown_fields=True))
    except (json_format.ParseError, AttributeError, TypeError, ValueError, RecursionError) as error:
        name = method.request_class.__name__
        raise ApiError(Code.INVALID_ARGUMENT, f"the body is no {name} in JSON: {error}") from None
    return requests or [method.request_class()]


def _check(value: object, descriptor: Any) -> None:
    """Raises ValueError for text that protobuf's parser would drop, or drop parts of. ``kind`` is a descriptor."""
    if not isinstance(value, dict):
        raise ValueError("an object is expected")
    fields = _checked_fields(descriptor)
    for name, field_value in value.items():
        expected = fields.get(name)
        if expected is None or field_value is None:
            continue
        for item in field_value if isinstance(field_value, list) else (field_value,):
            if not isinstance(expected, re.Pattern):
                _check(item, expected)
            elif isinstance(item, str) and not expected.fullmatch(item):
                raise ValueError(f"{name} cannot be {item[:40]!r}")


@cache
def _checked_fields(descriptor: Any) -> dict[str, Any]:
    """What messages, enums and bytes are made of, by both names that JSON may call them: a descriptor, or a pattern."""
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
    return _HTTP_STATUS.get(api_error.code, 500)


def encode_error(api_error: ApiError) -> bytes:
    """As etcd's gateway says it: the text twice, and gRPC's number."""
    return _dump({"error": api_error.message, "message": api_error.message, "code": api_error.code.value})


def encode_stream_error(api_error: ApiError) -> bytes:
    """The last object of a stream."""
    code, http_code = api_error.code.value, http_status(api_error)
    return _dump({"error": {"grpc_code": code, "http_code": http_code, "message": api_error.message}})


def _dump(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode("utf-8")


_LARGE_BYTES: Final = 16 << 10
_QUEUED_BYTES_MAX: Final = 128 << 20

Result = TypeVar("Result")


class Converter:
    """That of a server: all its clients wait in one line."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="json")
        self._queued_bytes = 0

    def has_capacity(self) -> bool:
        """Return whether another response, which may be large, can wait for conversion."""
        return self._queued_bytes <= _QUEUED_BYTES_MAX

    async def decode_requests(self, body: bytes, method: Method) -> list[Message]:
        """Raises ApiError."""
        return await self._run(len(body), lambda: decode_requests(body, method))

    async def encode_message(self, message: Message) -> bytes:
        return await self._run(message.ByteSize(), lambda: encode_message(message))

    async def _run(self, size: int, work: Callable[[], Result]) -> Result:
        if size < _LARGE_BYTES:
            return work()
        self._queued_bytes += size
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, work)
        finally:
            self._queued_bytes -= size
