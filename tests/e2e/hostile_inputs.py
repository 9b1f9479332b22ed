"""Hypothesis strategies for inputs that are costly for their size.

Such inputs repeat something small many times: a frame, a header, a chunk or a field. The strategies choose what to
repeat at each level of a protocol, and how often. Counts are powers of two, so that a search can climb quickly.
"""

from collections.abc import Callable
from typing import NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from hypothesis import strategies as st

from benchmarks.isolation import floods, inputs
from kvstore.net.http2 import frames
from kvstore.net.http2.frames import frame
from kvstore.system.varint import varint

CONNECTION_BYTES_MAX = 4 << 20
_MESSAGE_BYTES_MAX = 1_500_000
_HEADER_BYTES_MAX = 60_000
_KEYS = {"key": floods.DATA_PREFIX, "range_end": floods.PREFIX + b"data0", "name": floods.PREFIX + b"lock"}
_CONTROL_FRAMES = {
    "none": b"",
    "ping": frame(frames.PING, 0, 0, bytes(8)),
    "settings": frame(frames.SETTINGS, 0, 0),
    "window settings": frame(frames.SETTINGS, 0, 0, b"\0\4\0\0\0\1\0\4\0\1\0\0" * 1000),
    "window update": frames.window_update(0, 1),
    "empty data": frame(frames.DATA, 0, 1),
    "reset": frame(frames.RST_STREAM, 0, 1, bytes(4)),
    "unknown": frame(0x20, 0, 0),
}
_JSON_BODIES = {  # the start, the repeated part and the end
    "values": (b"", b"{}", b""),
    "compares": (b'{"compare":[', b"{},", b"{}]}"),
    "operations": (b'{"success":[', b'{"request_txn":{}},', b"{}]}"),
    "filters": (b'{"create_request":{"filters":[', b"0,", b"0]}}"),
    "nesting": (b'{"a":', b"[", b""),
    "arrays": (b'{"a":[', b"[],", b"[]]}"),
    "digits": (b'{"ID":', b"1", b"}"),
    "escapes": (b'{"name":"', b"\\u00e9", b'"}'),
    "base64": (b'{"key":"', b"QUFB", b'"}'),
    "spaces": (b"", b" ", b"{}"),
}


class Input(NamedTuple):
    """The bytes for each connection, and the choices that made them."""

    data: bytes
    choices: dict[str, object]


class _Choices(dict[str, object]):
    def __init__(self, draw: Callable) -> None:
        self._draw = draw

    def one_of(self, name: str, options):
        self[name] = choice = self._draw(st.sampled_from(list(options)))
        return choice

    def flag(self, name: str) -> bool:
        return self.one_of(name, (False, True))

    def count(self, name: str, limit: int) -> int:
        """Choose 1, `limit`, or `limit` halved some times. The extremes are the likeliest."""
        limit = max(1, limit)
        halvings = self._draw(st.integers(-4, limit.bit_length() + 4))
        self[name] = count = max(1, limit >> max(0, halvings))
        return count

    def repeat(self, name: str, unit: bytes, bytes_max: int) -> bytes:
        return unit * self.count(name, bytes_max // max(1, len(unit)))


def _field(number: int, payload: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(payload)) + payload


def _request(choices: _Choices, descriptor: Descriptor, depth: int = 0) -> bytes:
    """Encode a message with permitted keys, in which each level repeats one field."""
    fields = {field.name: field for field in descriptor.fields}
    data = b""
    if keys := [name for name in _KEYS if name in fields]:
        data = b"".join(_field(fields[name].number, _KEYS[name]) for name in keys[: choices.count(f"keys {depth}", 3)])
    if not fields or (depth and (depth == 4 or choices.flag(f"empty {depth}"))):
        return data
    field = fields[choices.one_of(f"field {depth}", fields)]
    if field.message_type is not None:
        unit = _field(field.number, _request(choices, field.message_type, depth + 1))
    elif field.type in (FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_STRING):
        unit = _field(field.number, choices.repeat(f"length {depth}", b"a", _MESSAGE_BYTES_MAX))
    else:
        unit = varint(field.number << 3) + b"\1"
    return data + choices.repeat(f"repeats {depth}", unit, _MESSAGE_BYTES_MAX)


@st.composite
def grpc_inputs(draw: Callable, requests: dict[str, Descriptor], login: inputs.Headers = ()) -> Input:
    """HTTP/2 connections that call one of the paths in `requests`, or abuse its headers or the control frames."""
    choices = _Choices(draw)
    path, compress = choices.one_of("path", requests), choices.flag("gzip")
    headers, suffix, start = [*login, *(inputs.GZIP if compress else ())], b"", inputs.HANDSHAKE
    if (style := choices.one_of("headers", ("plain", "plain", "plain", "literal", "huffman", "indexed"))) != "plain":
        name = choices.one_of("header", ("a", "a-bin", "grpc-timeout", "token", "grpc-accept-encoding"))
        value = choices.one_of("character", ",0=A%") * choices.count("value", 4000)
        copies = choices.count("copies", _HEADER_BYTES_MAX // (len(name) + len(value) + 32))
        if style == "indexed":
            start += inputs.call(1, inputs.header_block(path, login) + inputs.indexed_header(name, value))
            suffix = inputs.NEWEST_INDEXED_HEADER * copies
        else:
            headers += [(name, value)] * copies
    block = inputs.header_block(path, headers, huffman=style == "huffman") + suffix
    frame_bytes, end = choices.one_of("frame bytes", (16384, 16384, 100, 1)), choices.flag("end")
    body = inputs.message(_request(choices, requests[path]), compress=compress)
    if choices.flag("stream"):
        body = choices.repeat("messages", body, _MESSAGE_BYTES_MAX)
    if path.endswith("Session/Stream"):
        body = inputs.message(_field(1, b""), compress=compress) + body  # opens the session
    body = body[: CONNECTION_BYTES_MAX * frame_bytes // (frame_bytes + frames.FRAME_HEADER_BYTES) // 8 * 7]
    call_bytes = len(inputs.call(1, block, body, frame_bytes=frame_bytes))
    varies = choices.flag("varying headers")  # defeats a cache of header blocks
    calls = [
        inputs.call(2 * n + 3, block + b"\0\1n\5%05d" % (n * varies), body, end=end, frame_bytes=frame_bytes)
        for n in range(choices.count("calls", min(4000, CONNECTION_BYTES_MAX // call_bytes)))
    ]
    control = choices.repeat("frames", _CONTROL_FRAMES[choices.one_of("control", _CONTROL_FRAMES)], 1 << 20)
    return Input(start + b"".join(calls) + control, choices)


@st.composite
def http_inputs(draw: Callable, paths: list[str], login: inputs.Headers = ()) -> Input:
    """Pipelined HTTP/1.1 requests."""
    choices = _Choices(draw)
    path, headers = choices.one_of("path", paths), [*login]
    match choices.one_of("head", ("plain", "plain", "query", "segments", "headers")):
        case "query":
            unit = choices.one_of("parameter", (b"a&", b"exclude=a&", b"%41", b"name[]=a&"))
            path += "?" + choices.repeat("parameters", unit, _HEADER_BYTES_MAX).decode()
        case "segments":
            path += choices.repeat("segments", b"/", _HEADER_BYTES_MAX).decode()
        case "headers":
            name = choices.one_of("header", ("a", "Grpc-Metadata-a", "Connection"))
            headers += [(name, "a,a")] * choices.count("copies", _HEADER_BYTES_MAX // (len(name) + 7))
    if (style := choices.one_of("body", ("none", "sized", "sized", "chunked"))) == "none":
        request = inputs.get(path, headers)
    else:
        start, unit, end = _JSON_BODIES[choices.one_of("json", _JSON_BODIES)]
        chunk_bytes = choices.one_of("chunk bytes", (1, 100)) if style == "chunked" else CONNECTION_BYTES_MAX
        body = start + choices.repeat("units", unit, 3_000_000 * chunk_bytes // (chunk_bytes + 6)) + end
        chunks = (body[n : n + chunk_bytes] for n in range(0, len(body), chunk_bytes))
        request = inputs.post(path, body, headers) if style == "sized" else inputs.chunked_post(path, chunks, headers)
    return Input(choices.repeat("requests", request, min(CONNECTION_BYTES_MAX, 4000 * len(request))), choices)


@st.composite
def tls_inputs(draw: Callable, hello: bytes) -> Input:
    """TLS records: a valid ClientHello in fragments, or a longer handshake message, followed by other records."""
    choices = _Choices(draw)

    def record(kind: int, payload: bytes) -> bytes:
        return bytes([kind, 3, 3]) + len(payload).to_bytes(2) + payload

    handshake = hello[5:] if choices.flag("valid") else b"\1\1\xff\xff" + choices.repeat("length", b"\0", 0x1FFFF)
    size = choices.count("fragment bytes", 16384)
    start = b"".join(record(22, handshake[n : n + size]) for n in range(0, len(handshake), size))
    unit = record(choices.one_of("type", (20, 21, 22, 23)), choices.one_of("payload", (b"", b"\1", b"\1\x5a")))
    return Input(start + choices.repeat("records", unit, 1 << 20), choices)
