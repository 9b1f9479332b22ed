"""A minimal gRPC client for load generation.

A grpcio call costs more CPU time than kvstore or etcd needs to answer it, so a benchmark with grpcio would measure the
client. This client implements only as much of HTTP/2 as a well-behaved server needs. Like etcd's Go client, it accepts
frames of up to 16 KiB and compresses headers with HPACK's dynamic table.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from struct import Struct
from typing import Any, Final

import hpack
from google.protobuf.message import Message

from benchmarks import BenchmarkError
from kvstore.net.http2 import frames

_MESSAGE_PREFIX: Final = Struct(">xL")  # gRPC's compression flag and message length
_LARGEST_STREAM_WINDOW: Final = b"\0\4" + frames.WINDOW_MAX.to_bytes(4)  # SETTINGS_INITIAL_WINDOW_SIZE


@dataclass(slots=True)
class _Call:
    result: asyncio.Future[bytes]
    on_message: Callable[[bytes], None] | None
    chunks: list[bytes | memoryview]
    received_bytes: int = 0
    awaited_bytes: int = 0  # size of the incomplete message at the start of `chunks`, if known
    used_window: int = 0  # request bytes sent, minus the server's window updates for this stream


class Channel(asyncio.Protocol):
    """One connection. A failed call raises `BenchmarkError`.

    Methods are named as in "KV/Put" or, outside the package etcdserverpb, as in "v3lockpb.Lock/Lock".
    """

    def __init__(self, metadata: Sequence[tuple[str, str]] = ()) -> None:
        self._metadata = metadata
        self._loop = asyncio.get_running_loop()
        self._stream_ids = itertools.count(1, 2)
        self._calls: dict[int, _Call] = {}
        self._server = frames.PeerSettings()
        self._window = frames.WINDOW_DEFAULT
        self._unacknowledged_bytes = 0
        self._input = b""
        self._output: list[bytes] = []
        self._unsent: deque[tuple[int, bytes | memoryview]] = deque()
        self._encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        # HPACK is slow in Python. Both caches are valid until the respective dynamic table changes.
        self._request_headers: dict[str, bytes] = {}
        self._response_headers: dict[bytes, dict[Any, Any]] = {}

    def call(
        self, method: str, *requests: Message, on_message: Callable[[bytes], None] | None = None
    ) -> asyncio.Future[bytes]:
        """Start a call and return a future for its encoded response. With `on_message`, the call is a stream."""
        if self._transport.is_closing():
            raise BenchmarkError("connection lost")
        stream_id = next(self._stream_ids)
        call = self._calls[stream_id] = _Call(self._loop.create_future(), on_message, [])
        self._write(frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, self._encode_headers(method)))
        body = b""
        for request in requests:
            encoded = request.SerializeToString()
            body += _MESSAGE_PREFIX.pack(len(encoded)) + encoded
        self._unsent.append((stream_id, body))
        self._send_data()
        return call.result

    def connection_made(self, transport: Any) -> None:
        """Start HTTP/2 with the largest possible receive windows."""
        self._transport = transport
        self._write(frames.PREFACE + frames.frame(frames.SETTINGS, 0, 0, _LARGEST_STREAM_WINDOW))
        self._write(frames.window_update(0, frames.WINDOW_MAX - frames.WINDOW_DEFAULT))

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all open calls."""
        for stream_id in list(self._calls):
            self._finish(stream_id, f"connection lost: {exc or 'closed by the server'}")

    def close(self) -> None:
        """Disconnect and abandon all open calls."""
        self._calls.clear()
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Process all complete frames."""
        view, offset = memoryview(self._input + data), 0
        while (start := offset + frames.FRAME_HEADER_BYTES) <= len(view):
            length_high, length_low, kind, flags, stream_id = frames.unpack_frame_header(view, offset)
            if (end := start + (length_high << 8 | length_low)) > len(view):
                break
            if kind == frames.DATA:
                self._on_data(stream_id, view[start:end])
            else:
                self._on_control_frame(kind, flags, stream_id, bytes(view[start:end]))
            offset = end
        self._input = bytes(view[offset:])
        if self._unacknowledged_bytes > frames.WINDOW_MAX // 2:
            self._write(frames.window_update(0, self._unacknowledged_bytes))
            self._unacknowledged_bytes = 0
        self._send_data()

    def _on_data(self, stream_id: int, payload: memoryview) -> None:
        self._unacknowledged_bytes += len(payload)
        call = self._calls[stream_id]
        call.chunks.append(payload)
        call.received_bytes += len(payload)
        if call.on_message is None or call.received_bytes < call.awaited_bytes:
            return
        data, offset, call.awaited_bytes = b"".join(call.chunks), 0, 0
        while (start := offset + _MESSAGE_PREFIX.size) <= len(data):
            if (end := start + _MESSAGE_PREFIX.unpack_from(data, offset)[0]) > len(data):
                call.awaited_bytes = end - offset
                break
            call.on_message(data[start:end])
            offset = end
        call.chunks, call.received_bytes = [data[offset:]], len(data) - offset

    def _on_control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind == frames.HEADERS:
            headers = self._response_headers.get(payload) or self._decode_headers(payload)
            if flags & frames.END_STREAM:
                self._finish(stream_id, "" if headers.get("grpc-status") == "0" else f"call failed: {headers}")
        elif kind == frames.WINDOW_UPDATE and stream_id == 0:
            self._window += int.from_bytes(payload)
        elif kind == frames.WINDOW_UPDATE and stream_id in self._calls:
            self._calls[stream_id].used_window -= int.from_bytes(payload)
        elif kind == frames.SETTINGS and not flags & frames.ACK:
            self._server.update(payload)
            self._write(frames.frame(frames.SETTINGS, frames.ACK, 0))
        elif kind == frames.PING:
            self._write(frames.frame(frames.PING, frames.ACK, 0, payload))
        elif kind == frames.RST_STREAM:
            self._finish(stream_id, f"call reset with HTTP/2 error {int.from_bytes(payload)}")

    def _finish(self, stream_id: int, error: str) -> None:
        call = self._calls.pop(stream_id, None)
        if call is None or call.result.done():
            return
        if error or call.on_message:
            call.result.set_exception(BenchmarkError(error or "the server ended the stream"))
        else:
            call.chunks[0] = call.chunks[0][_MESSAGE_PREFIX.size :]
            call.result.set_result(b"".join(call.chunks))

    def _send_data(self) -> None:
        """Send request bodies in order, as far as flow control allows."""
        while self._unsent:
            stream_id, body = self._unsent.popleft()
            if (call := self._calls.get(stream_id)) is None:
                continue
            size = min(len(body), frames.FRAME_BYTES_MAX, self._window, self._server.stream_window - call.used_window)
            if size < len(body):
                self._unsent.appendleft((stream_id, memoryview(body)[max(size, 0) :]))
            if size <= 0:
                return
            self._window -= size
            call.used_window += size
            flags = frames.END_STREAM if size == len(body) and call.on_message is None else 0
            self._write(frames.frame(frames.DATA, flags, stream_id, bytes(body[:size])))

    def _write(self, data: bytes) -> None:
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output.append(data)

    def _flush(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._output))
        self._output.clear()

    def _encode_headers(self, method: str) -> bytes:
        if block := self._request_headers.get(method):
            return block
        path = f"/{method}" if "." in method else f"/etcdserverpb.{method}"
        fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "kv")]
        fields += [("content-type", "application/grpc"), ("te", "trailers"), *self._metadata]
        block = self._encoder.encode(fields)
        if len(block) == len(fields):  # One byte per field means that none had to be added to the dynamic table.
            self._request_headers[method] = block
        else:
            self._request_headers.clear()
        return block

    def _decode_headers(self, block: bytes) -> dict[Any, Any]:
        table_before = self._decoder.header_table.dynamic_entries.copy()
        headers = self._response_headers[block] = dict(self._decoder.decode(block))
        if self._decoder.header_table.dynamic_entries != table_before:
            self._response_headers.clear()
        return headers
