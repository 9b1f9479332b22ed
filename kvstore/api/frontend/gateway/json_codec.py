"""Conversion between protobuf messages and JSON, compatible with etcd's gateway.

Output uses the `.proto` field names, strings for 64-bit integers, base64 for bytes and names for enums. Zero values are
omitted, and clients rely on that: they would take `"TTL": "0"` to mean that a lease still exists.

Input may use any form of the proto3 JSON mapping, and unknown fields are ignored. Unknown enum names and invalid base64
are rejected, although protobuf's `json_format` drops them silently. For example, a comparison with the typo `"GREATR"`
would otherwise test for equality.

`json_format` inspects a field's descriptor for every value, which makes it several times slower than this module. Here
each field gets its converter once. The tests compare the results with those of `json_format`.

A large message can still take a long time. The `_in_steps` functions are generators that yield between its parts, so
that their caller can let other work run.
"""

import json
import re
import reprlib
from binascii import a2b_base64, b2a_base64
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from functools import cache, partial
from itertools import groupby
from typing import Any, Final, NamedTuple, TypeAlias

import orjson
from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import KeyValue, RangeResponse
from kvproto.status import Code

from kvstore.api import ApiError, Method
from kvstore.api.frontend.admission import REQUEST_COPIES, is_flat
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
ONE_STEP_BYTES: Final = 4 << 10  # a smaller message is encoded in one step
_STEP_TEXT_BYTES: Final = 64 << 10  # how much text one step produces from a list of flat messages

_NON_WHITESPACE: Final = re.compile(r"[^ \t\r\n]")
_BASE64: Final = re.compile(r"[\w+/\r\n-]*+=*+[\r\n]*+", re.ASCII)  # standard or URL-safe; etcd allows line breaks
_decoder: Final = json.JSONDecoder(parse_float=Decimal, parse_constant=Decimal)
_ENUM_NUMBER: Final = re.compile(r"-?[0-9]+")


class _MayBeRounded(Exception):
    """orjson has read a number as a float: it has a fraction, an exponent, or more than 64 bits."""


# Encoding


def encode_message(message: Message) -> bytes:
    """Encode a message as one line of JSON, without a trailing newline."""
    return b"{%b}" % b",".join([_field_encoder(field)(value) for field, value in message.ListFields()])


def _encode_key_value(pair: KeyValue) -> bytes:
    """Encode like `encode_message`, in half the time. A range spends most of its time here."""
    key = pair.key
    create_revision = pair.create_revision
    mod_revision = pair.mod_revision
    version = pair.version
    if not (key and create_revision and mod_revision and version):  # as in the event of a deletion
        return encode_message(pair)
    value = pair.value
    lease = pair.lease
    return b'{"key":"%b","create_revision":"%d","mod_revision":"%d","version":"%d"%b%b}' % (
        b2a_base64(key, newline=False),
        create_revision,
        mod_revision,
        version,
        b',"value":"%b"' % b2a_base64(value, newline=False) if value else b"",
        b',"lease":"%d"' % lease if lease else b"",
    )


@cache
def _field_encoder(field: Any) -> Callable[[Any], bytes]:
    """Return a function that turns the field's value into `"name":value`."""
    name = b'"%b":' % field.name.encode()
    encode = _value_encoder(field)
    if is_repeated(field) and field.message_type and not is_flat(field.message_type):
        return lambda values: b"%b[%b]" % (name, b",".join(_encode_runs(values)))
    if is_repeated(field):
        return lambda values: b"%b[%b]" % (name, b",".join(map(encode, values)))
    if field.cpp_type in (field.CPPTYPE_INT64, field.CPPTYPE_UINT64):
        return (name + b'"%d"').__mod__  # most fields are of this kind, and this form needs no Python frame
    return lambda value: name + encode(value)


def _encode_runs(messages: Iterable[Message]) -> Iterator[bytes]:
    """Encode each message, but a run of equal messages only once. The puts of a transaction have equal responses."""
    for message, run in groupby(messages):
        text = encode_message(message)
        for _ in run:
            yield text


def _value_encoder(field: Any) -> Callable[[Any], bytes]:
    """Return a function that encodes one value of the field's type."""
    if field.message_type is not None:
        return _encode_key_value if field.message_type is KeyValue.DESCRIPTOR else encode_message
    if field.enum_type is not None:
        names = {value.number: value.name for value in field.enum_type.values}
        return lambda number: orjson.dumps(names.get(number, number))
    if field.type == field.TYPE_BYTES:
        return lambda data: b'"%b"' % b2a_base64(data, newline=False)
    if field.cpp_type in (field.CPPTYPE_INT64, field.CPPTYPE_UINT64):
        return lambda number: b'"%d"' % number
    return orjson.dumps


def _encoded_size(response: Message | bytes | list[bytes]) -> int:
    """Return the size of a response in protobuf's encoding."""
    if isinstance(response, list):
        return sum(map(len, response))
    return len(response) if isinstance(response, bytes) else response.ByteSize()


def _text_bytes(size: int) -> int:
    return size * 4 // 3  # base64 takes 4 bytes for every 3


def encoding_bytes(response: Message | bytes | list[bytes]) -> int:
    """Estimate the memory that a response and its JSON text take together."""
    size = _encoded_size(response)
    return size + _text_bytes(size)


def encode_in_steps(response: Message | list[bytes], reservation: Reservation) -> Resumable[list[bytes]]:
    """Encode like `encode_message`, but in pieces, and add their memory to `reservation`.

    If `response` is a list, it holds the serialized parts of a range response. Each part is removed once encoded.
    """
    size = _encoded_size(response)
    # Reserve the memory now, because the caller may pause before the first step. Otherwise many responses could be
    # built while memory still seems free, and their texts together could exceed the memory limit.
    text_bytes = _text_bytes(size)
    reservation.add(size + text_bytes)
    pieces: list[bytes] = []
    steps = _encode_range(response, pieces, reservation) if isinstance(response, list) else _encode(response, pieces)
    return _charge_for_text(steps, pieces, reservation, text_bytes)


def _charge_for_text(
    steps: Resumable[None], pieces: list[bytes], reservation: Reservation, reserved_bytes: int
) -> Resumable[list[bytes]]:
    """Run `steps`, which append to `pieces`, and charge for the text as far as it exceeds `reserved_bytes`."""
    text_bytes = 0
    counted = 0
    for cost in steps:
        text_bytes += sum(map(len, pieces[counted:])) + _PIECE_BYTES * (len(pieces) - counted)
        counted = len(pieces)
        if text_bytes > reserved_bytes:
            reservation.add(text_bytes - reserved_bytes)
            reserved_bytes = text_bytes
        yield cost
    return pieces


def _encode_range(parts: list[bytes], pieces: list[bytes], reservation: Reservation) -> Resumable[None]:
    """Append the JSON of a range response to `pieces`, and release each of its serialized `parts` on the way."""
    # The last part has the header and the count. The others have only key-value pairs.
    summary = RangeResponse.FromString(parts.pop())
    pieces += (encode_message(summary).removesuffix(b"}"), b',"kvs":[')
    parts.reverse()
    while parts:
        part = parts.pop()
        reservation.add(-len(part))
        yield from _encode_flat_items(RangeResponse.FromString(part).kvs, _encode_key_value, pieces)
    pieces[-1] = b"]}"  # replaces the last comma


def _encode(message: Any, pieces: list[bytes]) -> Resumable[None]:
    """Append a message's JSON to `pieces`: a small message as one piece, and a large message field by field."""
    if message.ByteSize() < ONE_STEP_BYTES or is_flat(message.DESCRIPTOR):
        pieces.append(encode_message(message))
        yield 1
        return

    pieces.append(b"{")
    for field, value in message.ListFields():
        if field.message_type is None:
            pieces.append(_field_encoder(field)(value))
        elif not is_repeated(field):
            pieces.append(b'"%b":' % field.name.encode())
            yield from _encode(value, pieces)
        else:
            pieces.append(b'"%b":[' % field.name.encode())
            if is_flat(field.message_type):
                yield from _encode_flat_items(value, _value_encoder(field), pieces)
            else:
                for item in value:
                    yield from _encode(item, pieces)
                    pieces.append(b",")
            pieces[-1] = b"]"  # replaces the last comma
        pieces.append(b",")
    pieces[-1] = b"}"  # replaces the last comma


def _encode_flat_items(
    messages: Iterable[Message], encode: Callable[[Any], bytes], pieces: list[bytes]
) -> Resumable[None]:
    """Append messages that have only scalar fields, with a comma after each. The caller replaces the last comma."""
    remaining = map(encode, messages)
    while True:
        texts = []
        size = 0
        for text in remaining:
            texts.append(text)
            size += len(text)
            if size >= _STEP_TEXT_BYTES:
                break
        if not texts:
            return
        pieces.append(b",".join(texts))
        pieces.append(b",")
        yield len(texts)


# Decoding

_PendingLists: TypeAlias = deque[tuple[Any, list[object], int]]
"""The lists of messages that have yet to be decoded: the repeated field, its JSON array, and the depth of its items."""


def count_items(body: bytes) -> int:
    """Return an upper bound on the number of objects, arrays and their members in `body`."""
    return body.count(b",") + body.count(b"{") + body.count(b"[")


def decoded_bytes(size: int, items: int) -> int:
    """Estimate the memory that a body's requests take. `items` is the result of `count_items`.

    While the body is being decoded, pass its length as `size`. Afterwards, pass the size of the requests in protobuf's
    encoding, because the parsed JSON has been freed.
    """
    return REQUEST_COPIES * size + _ITEM_BYTES * items


def decode_in_steps(body: bytes, method: Method, reservation: Reservation) -> Resumable[list[Message]]:
    """Decode one request per JSON value in `body`, and add their memory to `reservation`.

    Returns:
        At least one request: an empty body counts as an empty request.

    Raises:
        ApiError: If the body is invalid or has more than `REQUESTS_PER_BODY_MAX` values.
    """
    items = count_items(body)
    if items > JSON_ITEMS_MAX:
        raise ApiError(Code.INVALID_ARGUMENT, f"the body has {items} JSON items; the limit is {JSON_ITEMS_MAX}")
    peak_bytes = decoded_bytes(len(body), items)
    reservation.add(peak_bytes)
    requests: list[Message] = []
    yield from _decode(body, method.request_class, requests)
    reservation.add(decoded_bytes(sum(request.ByteSize() for request in requests), items) - peak_bytes)
    return requests


def decode_request(body: bytes, method: Method) -> Message:
    """Decode the small body of a unary call in one step, or raise `ApiError`."""
    requests: list[Message] = []
    for _ in _decode(body, method.request_class, requests):
        pass
    return only_request(requests)


def only_request(requests: list[Message]) -> Message:
    """Return the request of a unary call, or raise `ApiError` if its body had several."""
    if len(requests) != 1:
        raise ApiError(Code.INVALID_ARGUMENT, f"expected one JSON value in the body, got {len(requests)}")
    return requests[0]


def _decode(
    body: bytes, request_class: type[Message], requests: list[Message], *, is_exact: bool = False
) -> Resumable[None]:
    """Append the requests in `body` to `requests`. Each item of a list of messages takes a step."""
    pending: _PendingLists = deque()
    try:
        for value in _parse_exactly(body) if is_exact else _parse(body):
            request = request_class()
            requests.append(request)
            _fill(request, value, 1, pending)
            yield 1
            while pending:
                messages, items, depth = pending.popleft()
                for item in items:
                    _fill(messages.add(), item, depth, pending)
                    yield 1
    except _MayBeRounded:
        requests.clear()
        yield from _decode(body, request_class, requests, is_exact=True)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise ApiError(Code.INVALID_ARGUMENT, f"invalid JSON for {request_class.__name__}: {error}") from None


def _parse(body: bytes) -> list[object]:
    """Return the JSON values in `body`, or one empty object if there are none."""
    try:
        return [orjson.loads(body)]
    except orjson.JSONDecodeError:
        # orjson reads exactly one value, and only the standard library can tell where a value ends.
        return _parse_exactly(body)


def _parse_exactly(body: bytes) -> list[object]:
    """Parse like `_parse`, but more slowly, and with a `Decimal` in the place of each float."""
    values: list[object] = []
    text = body.decode("utf-8")
    position = 0
    while (start := _NON_WHITESPACE.search(text, position)) is not None:
        if len(values) == REQUESTS_PER_BODY_MAX:
            raise ApiError(Code.INVALID_ARGUMENT, f"more than {REQUESTS_PER_BODY_MAX} values in the body")
        value, position = _decoder.raw_decode(text, start.start())
        values.append(value)
    return values or [{}]


def _fill(message: Any, value: object, depth: int, pending: _PendingLists) -> None:
    """Set the fields of `message` from a JSON object. Add its lists of messages to `pending` instead."""
    if type(value) is not dict:
        raise ValueError("an object is expected")
    if depth > _DEPTH_MAX:
        raise ValueError(f"objects are nested more than {_DEPTH_MAX} deep")

    fields = _fields(message.__class__)
    for key, item in value.items():
        field = fields.get(key)
        if field is None or item is None:
            continue
        name, convert, is_list, oneof = field
        if oneof and message.WhichOneof(oneof):
            raise ValueError(f"{message.WhichOneof(oneof)} and {name} exclude each other")
        if is_list and type(item) is not list:
            raise ValueError(f"{name} must be an array")

        if convert is None and is_list:
            pending.append((getattr(message, name), item, depth + 1))
        elif convert is None:
            child = getattr(message, name)
            child.SetInParent()
            _fill(child, item, depth + 1, pending)
        elif is_list and len(item) > _SCALARS_MAX:
            raise ValueError(f"{name} has more than {_SCALARS_MAX} items")
        else:
            try:
                if is_list:
                    getattr(message, name)[:] = [convert(part) for part in item]
                else:
                    setattr(message, name, convert(item))
            except (TypeError, ValueError, ArithmeticError):  # protobuf raises some too, as for a number out of range
                shown = reprlib.repr(str(item) if type(item) is Decimal else item)
                raise ValueError(f"{name} cannot be {shown}") from None


class _Field(NamedTuple):
    """How to decode a field. `convert` turns one JSON value into the field's type, and is None for a message."""

    name: str
    convert: Callable[[Any], object] | None
    is_list: bool
    oneof: str


@cache
def _fields(message_class: Any) -> dict[str, _Field]:
    """Map the proto name and the camelCase name of each field to the field."""
    fields = {}
    for field in message_class.DESCRIPTOR.fields:
        oneof = field.containing_oneof.name if field.containing_oneof else ""
        fields[field.name] = fields[field.json_name] = _Field(field.name, _converter(field), is_repeated(field), oneof)
    return fields


def _converter(field: Any) -> Callable[[Any], object] | None:
    if field.message_type is not None:
        return None
    if field.enum_type is not None:
        return partial(_to_enum, {value.name: value.number for value in field.enum_type.values})
    if field.type == field.TYPE_BYTES:
        return _to_bytes
    if field.type == field.TYPE_STRING:
        return partial(_require, str)
    if field.type == field.TYPE_BOOL:
        return partial(_require, bool)
    assert field.type not in (field.TYPE_FLOAT, field.TYPE_DOUBLE), f"{field.full_name} needs a new converter"
    return _to_integer


def _require(kind: type, value: object) -> object:
    if type(value) is not kind:
        raise TypeError
    return value


def _to_integer(value: Any) -> int:
    """Convert a whole number in any notation, such as `1000`, `"1000"`, `1e3` or `"1000.0"`."""
    if type(value) is int:
        return value
    if type(value) is float:
        raise _MayBeRounded
    if type(value) is str and " " not in value:
        try:
            return int(value)
        except ValueError:
            value = None if "_" in value else Decimal(value)
    # Check the range first, because converting 1e999999 would take long.
    if type(value) is not Decimal or not -(2**64) < value < 2**64 or value != int(value):
        raise ValueError
    return int(value)


def _to_enum(numbers: dict[str, int], value: Any) -> int:
    if type(value) is int:
        return value
    if value in numbers:
        return numbers[value]
    if not _ENUM_NUMBER.fullmatch(value):
        raise ValueError
    return int(value)


def _to_bytes(text: Any) -> bytes:
    try:
        return a2b_base64(text, strict_mode=True)
    except ValueError:
        if not _BASE64.fullmatch(text):
            raise
    # The text is URL-safe, lacks its padding or has line breaks. The lenient mode ignores excess padding.
    return a2b_base64(text.replace("-", "+").replace("_", "/") + "==")


# Errors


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
