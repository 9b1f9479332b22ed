"""The client's shortcuts around the h2 library change nothing on the wire."""

from random import Random
from unittest.mock import Mock

from hpack import Encoder
from kvclient._grpc import Stream
from kvclient._http2 import CachingDecoder, CachingEncoder, Http2


def test_header_caches_follow_evictions_and_table_resizes():
    rng, reference, encoder, decoder = Random(1), Encoder(), CachingEncoder(), CachingDecoder()
    for _ in range(2000):
        if rng.random() < 0.03:
            reference.header_table_size = encoder.header_table_size = rng.choice([0, 80, 120, 4096])
        headers = [(b"token", b"%d" % rng.randrange(4)) for _ in range(rng.randint(1, 2))]
        block = encoder.encode(headers)
        assert block == reference.encode(headers, huffman=False)
        assert decoder.decode(block, raw=True) == headers


def test_closed_streams_are_freed():
    h2 = Http2()
    for stream_id in range(1, 400, 2):
        h2.send_headers(stream_id, [(b":method", b"POST")])
        h2.reset_stream(stream_id)
        assert len(h2.streams) < 20


def test_messages_may_be_split_anywhere():
    messages = [b"", b"a", bytes(range(256)), b"", b"abcdefg", b""]
    data = b"".join(len(message).to_bytes(5) + message for message in messages)
    for size in range(1, len(data) + 1):
        received = []
        stream = Stream(Mock(), 1, (), is_repeatable=True, on_message=received.append)
        for start in range(0, len(data), size):
            stream.on_data(data[start : start + size], size)
        assert received == messages
