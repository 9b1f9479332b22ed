"""The client reassembles gRPC messages, each with its five-byte length prefix, from HTTP/2 DATA frames.

It learns how far an upload has come from the marks that the server acknowledges.
The arguments of `frame` are the frame type, the flags, the stream id and the payload.
"""

import asyncio
import math
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from kvclient._connection import grpc, liveness
from kvclient._connection.grpc import Connection
from kvclient._connection.liveness import UPLOAD_PIECE_BYTES
from kvclient._connection.stream import STREAM_WINDOW_BYTES, Stream

from kvstore.net.http2.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PADDED,
    PING,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)
from tests.net.http2.helpers import grpc_message, header_block

OK_TRAILERS = frame(HEADERS, END_HEADERS | END_STREAM, 1, header_block(("grpc-status", "0")))


def test_messages_may_be_split_anywhere():
    messages = [b"", b"a", bytes(range(256)), b"", b"abcdefg", b""]
    data = b"".join(len(message).to_bytes(5) + message for message in messages)
    for size in range(1, len(data) + 1):
        received = []
        stream = Stream(connection=Mock(), stream_id=1, metadata=(), is_safe_to_retry=True, on_message=received.append)
        for start in range(0, len(data), size):
            stream.on_data(memoryview(data)[start : start + size], flow_controlled_bytes=size)
        assert received == messages


@asynccontextmanager
async def open_stream() -> AsyncIterator[tuple[Stream, asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield stream 1 of a new connection, and the server's end of its socket."""
    accepted = asyncio.Queue()
    async with await asyncio.start_server(
        lambda reader, writer: accepted.put_nowait((reader, writer)), "127.0.0.1", 0, limit=1 << 20
    ) as server:
        connection = Connection("unused-host:1", socket.AF_INET, server.sockets[0].getsockname(), tls=None)
        reader, writer = await accepted.get()
        try:
            writer.write(frame(SETTINGS, 0, 0))
            await connection.handshake
            yield connection.open("/test", (), is_safe_to_retry=False), reader, writer
        finally:
            writer.close()
            await connection.task  # ends when the connection has closed


async def receive(frames: bytes) -> tuple[list[bytes], str | None, bytes]:
    """Answer stream 1 with raw frames, and read it only once it has ended.

    Returns:
        The stream's messages, its error message if it failed, and all the bytes that the client sent.
    """
    async with open_stream() as (stream, reader, writer):
        stream.send(b"", is_last=True)
        writer.write(frame(HEADERS, END_HEADERS, 1, header_block((":status", "200"))) + frames)
        writer.write_eof()
        sent = await reader.read()
    messages = []
    while isinstance(result := await stream.read(), bytes):
        messages.append(result)
    # The last `read` returned None if the call succeeded, and otherwise the failure.
    return messages, result and result.message, sent


@pytest.mark.parametrize("read_bytes", [1, 7, 20])
async def test_frames_may_be_split_across_socket_reads(monkeypatch, read_bytes):
    # asyncio reads from the socket into the buffer that `get_buffer` returns, so a short buffer limits each read.
    get_buffer = Connection.get_buffer
    monkeypatch.setattr(Connection, "get_buffer", lambda connection, hint: get_buffer(connection, hint)[:read_bytes])
    payloads = [b"a", bytes(range(100)), b""]
    messages, error, _ = await receive(
        b"".join(frame(DATA, 0, 1, grpc_message(data)) for data in payloads) + OK_TRAILERS
    )
    assert (messages, error) == (payloads, None)


async def test_padding_and_data_of_other_streams_are_skipped_but_count_for_flow_control(monkeypatch):
    monkeypatch.setattr(grpc, "CONNECTION_WINDOW_BYTES", 16 * 100)  # a WINDOW_UPDATE is due at 1/16 of the window
    # The first byte of a padded frame gives the length of the padding at its end.
    padded = frame(DATA, PADDED, 1, b"\3" + grpc_message(b"a") + bytes(3))
    messages, error, sent = await receive(frame(DATA, 0, 3, bytes(90)) + padded + OK_TRAILERS)
    assert (messages, error) == ([b"a"], None)
    assert frame(WINDOW_UPDATE, 0, 0, (100).to_bytes(4)) in sent  # 90 bytes on stream 3 and 10 in the padded frame


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (frame(DATA, END_STREAM, 1, grpc_message(b"a")), "no gRPC status"),
        (frame(DATA, PADDED, 1), "padding"),
        (frame(DATA, PADDED, 1, b"\2a"), "padding"),
        (frame(DATA, 0, 0, b"a"), "without a stream"),
    ],
)
async def test_invalid_data_fails_the_call(data, expected):
    _, error, _ = await receive(data)
    assert expected in error


async def test_server_may_fill_the_window_but_not_exceed_it():
    full = frame(DATA, 0, 1, grpc_message(bytes(8192 - 5))) * (STREAM_WINDOW_BYTES // 8192)
    _, error, _ = await receive(full + OK_TRAILERS)
    assert error is None
    _, error, _ = await receive(full + frame(DATA, 0, 1, grpc_message(b"")) + OK_TRAILERS)
    assert "flow control" in error


@pytest.mark.parametrize(
    ("request_bytes", "is_window_wide", "is_progress"),
    [
        pytest.param(100_000, True, False, id="no upload"),
        pytest.param(100_000, False, True, id="upload waits for the window"),
        pytest.param(UPLOAD_PIECE_BYTES + 50_000, True, True, id="upload is on its way"),
    ],
)
async def test_answer_to_a_probe_is_progress_only_within_an_upload(request_bytes, is_window_wide, is_progress):
    mark, acknowledgement = frame(SETTINGS, 0, 0), frame(SETTINGS, ACK, 0)
    wide_window = b"".join(frame(WINDOW_UPDATE, 0, stream_id, (1 << 20).to_bytes(4)) for stream_id in (0, 1))
    upload_marks = request_bytes // UPLOAD_PIECE_BYTES

    async def deliver(frames: bytes) -> None:
        """Send frames to the client, and wait until it has handled them."""
        writer.write(frames + frame(PING, 0, 0, b"handled?"))
        await reader.readuntil(b"handled?")

    async with open_stream() as (stream, reader, writer):
        await deliver(acknowledgement * liveness._PREFACE_MARKS)
        if is_window_wide:
            await deliver(wide_window)
        stream.send(b"x" * request_bytes)
        for _ in range(upload_marks + 1):  # the last is the probe
            await reader.readuntil(mark)
        stream.send(b"a request behind the probe")
        await deliver(wide_window + acknowledgement * upload_marks)

        stream.advanced_at = -math.inf
        await deliver(acknowledgement)
        assert (stream.advanced_at > -math.inf) == is_progress
