"""The stand-in for grpcio's channel treats GOAWAY as grpcio does (RFC 9113, section 6.8)."""

from unittest.mock import Mock

import grpc
import pytest
from hpack import Encoder

from kvstore.net.http2.frames import DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, SETTINGS, ErrorCode, frame
from tests.virtual.peer_calls import _Channel


def call_answered_after_goaway(last_stream_id: int, *, in_one_read: bool) -> _Channel:
    channel = _Channel("node:1")
    channel.connection_made(Mock())
    call = channel.unary_stream("/test.Test/Call", bytes, bytes)(b"request")
    encoder = Encoder()
    frames = [
        frame(SETTINGS, 0, 0, b""),
        frame(GOAWAY, 0, 0, last_stream_id.to_bytes(4) + ErrorCode.NO_ERROR.to_bytes(4)),
        frame(HEADERS, END_HEADERS, 1, encoder.encode({":status": "200"})),
        frame(DATA, 0, 1, len(b"response").to_bytes(5) + b"response"),
        frame(HEADERS, END_HEADERS | END_STREAM, 1, encoder.encode({"grpc-status": "0"})),
    ]
    for data in [b"".join(frames)] if in_one_read else frames:
        channel.data_received(data)
    return call


@pytest.mark.parametrize("in_one_read", [True, False])
@pytest.mark.parametrize("last_stream_id", [1, 2**31 - 1])
async def test_call_continues_after_a_goaway_that_includes_it(last_stream_id, in_one_read):
    assert await call_answered_after_goaway(last_stream_id, in_one_read=in_one_read).read() == b"response"


async def test_call_fails_after_a_goaway_that_excludes_it():
    with pytest.raises(grpc.aio.AioRpcError, match="the server ended the call"):
        await call_answered_after_goaway(0, in_one_read=False).read()
