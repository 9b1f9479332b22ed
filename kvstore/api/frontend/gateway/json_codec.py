"""Conversion between protobuf messages and JSON, compatible with etcd's gateway.

Output uses the `.proto` field names, strings for 64-bit integers, base64 for bytes and names for enums. Zero values are
omitted, and clients rely on that: they would take `"TTL": "0"` to mean that a lease still exists.

Input may use any form of the proto3 JSON mapping, and unknown fields are ignored. Unknown enum names and invalid base64
are rejected, because protobuf's parser would drop them silently. For example, a comparison with the typo `"GREATR"`
would then test for equality.

Protobuf's JSON mapping is pure Python and can take seconds, so large messages are converted one part at a time. The
`_in_steps` functions are generators that yield between parts, so that `HttpConnection` can let other work run.
"""

import json
import re
from collections.abc import Iterable
from functools import cache
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import RangeResponse
from kvproto.status import Code

from kvstore.api import ApiError, Method
from kvstore.api.frontend.item_count import is_repeated
from kvstore.callers import Reservation
from kvstore.state.resumable import Resumable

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
JSON_ITEMS_MAX: Final = 200_000
"""The most objects, arrays and commas in a body. Parsing this many takes about 20 ms, and cannot be paused."""
_ITEM_BYTES: Final = 250  # approximate memory of one such item, as parsed JSON and as protobuf
_SCALARS_MAX: Final = 1024  # the most scalars in one array; requests have only short lists of URLs and filters
_DEPTH_MAX: Final = 100  # as in protobuf

_PIECE_BYTES: Final = 64  # approximate memory of a piece of the output, without its text
_LARGE_BYTES: Final = 4 << 10  # a smaller message is encoded in one step

_NON_WHITESPACE: Final = re.compile(r"[^ \t\r\n]")
_BASE64: Final = re.compile(r"[\w+/\r\n-]*+=*+[\r\n]*+", re.ASCII)  # standard or URL-safe; etcd allows line breaks
_decoder: Final = json.JSONDecoder()


def encode_message(message: Message) -> bytes:
    """Encode a message as one line of JSON, without a trailing newline."""
    return _dump(json_format.MessageToDict(message, preserving_proto_field_name=True))


def encode_in_steps(response: Message | list[bytes], reservation: Reservation) -> Resumable[list[bytes]]:
    """Encode like `encode_message`, but in pieces, and add their memory to `reservation`.

    If `response` is a list, it holds the serialized parts of a range response. Each part is removed once encoded.
    """
    pieces: list[bytes] = []
    size = sum(map(len, response)) if isinstance(response, list) else response.ByteSize()
    # Reserve memory for the JSON text before producing it. Otherwise the encoding of many responses could begin while
    # memory still seems free, and their texts together could exceed the memory limit.
    text_bytes = size * 4 // 3  # base64 takes 4 bytes for every 3
    reservation.add(size + text_bytes)

    if isinstance(response, list):
        # The last part has the header and the count. The others have only key-value pairs.
        summary = RangeResponse.FromString(response.pop())
        pieces += (encode_message(summary).removesuffix(b"}"), b',"kvs":[')
        response.reverse()
        while response:
            part = response.pop()
            reservation.add(-len(part))
            yield from _encode_items(RangeResponse.FromString(part).kvs, pieces, reservation)
        pieces[-1] = b"]}"  # replaces the last comma
    else:
        yield from _encode(response, pieces, reservation)
    reservation.add(-text_bytes)
    return pieces


def _encode(message: Any, pieces: list[bytes], reservation: Reservation) -> Resumable[None]:
    """Append a message's JSON to `pieces`: a small message as one piece, and a large message field by field."""
    is_small = message.ByteSize() < _LARGE_BYTES
    if is_small or not any(field.message_type for field in message.DESCRIPTOR.fields):
        pieces.append(encode_message(message))
        reservation.add(len(pieces[-1]) + _PIECE_BYTES)
        yield 1
        return

    pieces.append(b"{")
    for field, value in message.ListFields():
        if field.message_type is None:
            pieces.append(_encode_scalar_field(type(message), field.name, value))
        elif is_repeated(field):
            pieces.append(b'"%b":[' % field.name.encode())
            yield from _encode_items(value, pieces, reservation)
            pieces[-1] = b"]"
        else:
            pieces.append(b'"%b":' % field.name.encode())
            yield from _encode(value, pieces, reservation)
        pieces.append(b",")
    pieces[-1] = b"}"  # replaces the last comma


def _encode_scalar_field(message_class: type[Message], name: str, value: object) -> bytes:
    """Return `"name":value`, by encoding a message that has only this field and removing the braces."""
    message = message_class(**{name: value})
    return encode_message(message)[1:-1]


def _encode_items(messages: Iterable[Message], pieces: list[bytes], reservation: Reservation) -> Resumable[None]:
    """Append each message and a comma. The caller replaces the last comma."""
    for message in messages:
        yield from _encode(message, pieces, reservation)
        pieces.append(b",")


def decode_in_steps(body: bytes, method: Method, reservation: Reservation) -> Resumable[list[Message]]:
    """Decode one request per JSON value in `body`, and add their memory to `reservation`.

    Returns:
        At least one request: an empty body counts as an empty request.

    Raises:
        ApiError: If the body is invalid or has more than `REQUESTS_PER_BODY_MAX` values.
    """
    items = body.count(b",") + body.count(b"{") + body.count(b"[")
    if items > JSON_ITEMS_MAX:
        raise ApiError(Code.INVALID_ARGUMENT, f"the body has {items} JSON items; the limit is {JSON_ITEMS_MAX}")
    reservation.add(3 * len(body) + _ITEM_BYTES * items)

    requests: list[Message] = []
    try:
        text = body.decode("utf-8")
        position = 0
        while (start := _NON_WHITESPACE.search(text, position)) is not None:
            if len(requests) == REQUESTS_PER_BODY_MAX:
                raise ApiError(Code.INVALID_ARGUMENT, f"more than {REQUESTS_PER_BODY_MAX} values in the body")
            value, position = _decoder.raw_decode(text, start.start())
            request = method.request_class()
            requests.append(request)
            yield from _decode(value, request, depth=1)
    except (json_format.ParseError, AttributeError, TypeError, ValueError, RecursionError) as error:
        name = method.request_class.__name__
        raise ApiError(Code.INVALID_ARGUMENT, f"invalid JSON for {name}: {error}") from None
    return requests or [method.request_class()]


def _decode(value: object, message: Any, *, depth: int) -> Resumable[None]:
    """Merge `value` into `message`.

    Protobuf's parser is called for one JSON object at a time. Nested objects are replaced by empty objects for that
    call, and are decoded afterwards.
    """
    if not isinstance(value, dict):
        raise ValueError("an object is expected")
    if depth > _DEPTH_MAX:
        raise ValueError(f"objects are nested more than {_DEPTH_MAX} deep")

    fields = _fields(message.DESCRIPTOR)
    flat = {}  # the part of `value` that protobuf's parser gets now
    nested = []  # (field, JSON value) for each nested message or list of messages, to be decoded afterwards
    for name, field in fields.items():  # unknown fields are ignored
        item = value.get(name)
        if item is None:
            continue
        if field.message_type is None:
            flat[name] = _check_and_normalize(field, item)
        elif not is_repeated(field):
            flat[name] = {}
            nested.append((field, item))
        elif isinstance(item, list):
            nested.append((field, item))
        else:
            raise ValueError(f"{name} must be an array")
    json_format.ParseDict(flat, message, ignore_unknown_fields=True)
    yield 1

    for field, item in nested:
        target = getattr(message, field.name)
        if is_repeated(field):
            for part in item:
                yield from _decode(part, target.add(), depth=depth + 1)
        else:
            yield from _decode(item, target, depth=depth + 1)


def _check_and_normalize(field: Any, value: object) -> object:
    """Check the JSON value of a field, and return it in the form to pass to protobuf's parser.

    Base64 text is converted to the URL-safe alphabet. Protobuf uses Python's URL-safe decoder, and Python 3.15
    deprecates "+" and "/" in that decoder's input.

    Raises:
        ValueError: If a list has too many items, or if the value of an enum or bytes field is invalid. Protobuf's
            parser would silently drop an unknown enum name or invalid base64 text.
    """
    items = value if isinstance(value, list) else [value]
    if len(items) > _SCALARS_MAX:
        raise ValueError(f"{field.name} has more than {_SCALARS_MAX} items")
    pattern = _pattern(field)
    if pattern is not None:
        for item in items:
            if isinstance(item, str) and not pattern.fullmatch(item):
                raise ValueError(f"{field.name} cannot be {item[:40]!r}")
            if isinstance(item, bool | float):
                raise ValueError(f"{field.name} cannot be {item}")
    if pattern is _BASE64 and isinstance(value, str):
        return value.replace("+", "-").replace("/", "_")
    return value


@cache
def _pattern(field: Any) -> re.Pattern[str] | None:
    """Return the pattern that a string must match in an enum or bytes field, or None for any other field."""
    if field.enum_type is not None:
        return re.compile("|".join([*field.enum_type.values_by_name, r"-?[0-9]+"]))
    return _BASE64 if field.type == field.TYPE_BYTES else None


@cache
def _fields(descriptor: Any) -> dict[str, Any]:
    """Map the proto name and the camelCase name of each field to the field."""
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def http_status(api_error: ApiError) -> int:
    """Return the HTTP status that etcd's gateway uses for the error's gRPC code."""
    return _HTTP_STATUS.get(api_error.code, 500)


def encode_error(api_error: ApiError) -> bytes:
    """Encode the error of a unary call in etcd's format, which has the message in two fields."""
    error = {"error": api_error.message, "message": api_error.message, "code": api_error.code.value}
    return _dump(error | api_error.details.to_json())


def encode_stream_error(api_error: ApiError) -> bytes:
    """Encode the error that ends a stream."""
    code = api_error.code.value
    http_code = http_status(api_error)
    error = {"grpc_code": code, "http_code": http_code, "message": api_error.message}
    return _dump({"error": error | api_error.details.to_json()})


def _dump(value: object) -> bytes:
    # An error message may quote client input with unpaired surrogates, which UTF-8 cannot encode.
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode(errors="replace")
