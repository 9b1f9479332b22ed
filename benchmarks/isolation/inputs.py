"""Encoders for hostile HTTP/2 and HTTP/1.1 input, which an ordinary client library would refuse to send."""

import gzip
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from hpack import Encoder, NeverIndexedHeaderTuple

from kvstore.net.http2 import frames
from kvstore.net.http2.frames import frame

Headers = Sequence[tuple[str, str]]

HANDSHAKE: Final = frames.PREFACE + frame(frames.SETTINGS, 0, 0) + frame(frames.SETTINGS, frames.ACK, 0)
GZIP: Final = (("grpc-encoding", "gzip"),)
NEWEST_INDEXED_HEADER: Final = b"\xbe"  # HPACK's reference to the first entry of the dynamic table


def header_block(path: str, extra: Headers = (), *, huffman: bool = False) -> bytes:
    """Encode a gRPC call's headers, leaving the dynamic table alone. A `path` such as `KV/Put` is one of etcd's."""
    path = path if path.startswith("/") else f"/etcdserverpb.{path}"
    headers = [(":method", "POST"), (":scheme", "https"), (":path", path), (":authority", "kv")]
    headers += [("content-type", "application/grpc"), ("te", "trailers"), *extra]
    return b"".join([_literal_header(*header, huffman=huffman) for header in headers])


@lru_cache(maxsize=64)
def _literal_header(name: str, value: str, *, huffman: bool) -> bytes:
    block: bytes = Encoder().encode([NeverIndexedHeaderTuple(name, value)], huffman=huffman)
    return block


def indexed_header(name: str, value: str) -> bytes:
    """Encode a header that the receiver adds to its dynamic table."""
    block: bytes = Encoder().encode([(name, value)], huffman=False)
    return block


def message(data: bytes, *, compress: bool = False) -> bytes:
    """Add gRPC's prefix to an encoded request. A compressed one needs the `GZIP` headers."""
    data = gzip.compress(data, compresslevel=6) if compress else data
    return bytes([compress]) + len(data).to_bytes(4) + data


def call(stream_id: int, block: bytes, body: bytes = b"", *, end: bool = True, frame_bytes: int = 16384) -> bytes:
    """Encode a call, ignoring flow control. Without `end`, the client's side of the stream stays open."""
    output = []
    for start in range(0, len(block), frames.FRAME_BYTES_MAX):
        piece = block[start : start + frames.FRAME_BYTES_MAX]
        flags = frames.END_HEADERS if start + len(piece) == len(block) else 0
        output.append(frame(frames.CONTINUATION if start else frames.HEADERS, flags, stream_id, piece))
    for start in range(0, len(body), frame_bytes):
        flags = frames.END_STREAM if end and start + frame_bytes >= len(body) else 0
        output.append(frame(frames.DATA, flags, stream_id, body[start : start + frame_bytes]))
    return b"".join(output)


def calls(count: int, block: bytes, body: bytes = b"", *, end: bool = True, frame_bytes: int = 16384) -> bytes:
    """Encode the start of a connection, followed by `count` equal calls."""
    return HANDSHAKE + b"".join(call(2 * n + 1, block, body, end=end, frame_bytes=frame_bytes) for n in range(count))


def get(path: str, headers: Headers = ()) -> bytes:
    """Encode an HTTP/1.1 GET."""
    return _head("GET", path, headers)


def post(path: str, body: bytes, headers: Headers = ()) -> bytes:
    """Encode an HTTP/1.1 POST."""
    return _head("POST", path, [*headers, ("Content-Length", str(len(body)))]) + body


def chunked_post(path: str, chunks: Iterable[bytes], headers: Headers = ()) -> bytes:
    """Encode an HTTP/1.1 POST with a chunked body."""
    body = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks)
    return _head("POST", path, [*headers, ("Transfer-Encoding", "chunked")]) + body + b"0\r\n\r\n"


def _head(method: str, path: str, headers: Headers) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "Host: 127.0.0.1", *(f"{name}: {value}" for name, value in headers)]
    return "\r\n".join([*lines, "", ""]).encode()
