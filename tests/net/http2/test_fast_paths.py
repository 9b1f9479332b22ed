"""The fast paths for the frames of a unary call do what the general path does."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.net.http2 import PREFACE, ServerConnection
from kvstore.net.http2.frames import CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, RST_STREAM, SETTINGS, frame
from tests.net.http2.helpers import MESSAGE_BYTES_MAX, REQUEST_HEADERS, grpc_message, header_block

PUT = header_block()
EARLY_STREAM = header_block(*(dict(REQUEST_HEADERS) | {":path": "/early"}).items())
MESSAGE = grpc_message(b"request")

# Each frame is for the newest stream, or for one whose id differs by this much.
distances = st.sampled_from([0, 0, 0, 0, -2, 1, 2, 1 << 31])
headers = st.tuples(
    st.just(HEADERS),
    st.sampled_from([END_HEADERS, END_HEADERS, END_HEADERS, END_HEADERS | END_STREAM, 0]),
    distances,
    st.sampled_from([PUT, PUT, EARLY_STREAM]),
)
data = st.tuples(
    st.just(DATA),
    st.sampled_from([END_STREAM, END_STREAM, 0]),
    distances,
    st.sampled_from([MESSAGE, MESSAGE, 2 * MESSAGE, MESSAGE[:3], MESSAGE[3:], b"\1" + MESSAGE[1:], bytes(5), b""]),
)
others = st.sampled_from([(RST_STREAM, 0, 0, bytes(4)), (CONTINUATION, END_HEADERS, 0, b"")])


class GeneralConnection(ServerConnection):
    def _try_whole_request(self, *_arguments) -> bool:
        return False

    def _try_cached_headers(self, *_arguments) -> bool:
        return False


@pytest.mark.slow
@settings(max_examples=500)
@given(st.lists(st.tuples(headers, st.lists(data | data | others, max_size=3)), max_size=4))
def test_fast_paths_agree_with_the_general_one(calls):
    fast, general = (
        kind(message_bytes_max=MESSAGE_BYTES_MAX, starts_early=lambda headers: headers.path == "/early")
        for kind in (ServerConnection, GeneralConnection)
    )
    sent = [PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, END_HEADERS, 1, PUT)]
    sent.append(frame(HEADERS, END_HEADERS, 3, EARLY_STREAM))  # now both blocks are cached
    for number, (first, rest) in enumerate(calls):
        sent += [
            frame(kind, flags, 5 + 2 * number + distance, payload) for kind, flags, distance, payload in (first, *rest)
        ]
    for piece in sent:
        assert fast.receive(piece) == general.receive(piece)
        assert fast.take_output() == general.take_output()
        assert (fast.closed, fast.calls.streams.keys()) == (general.closed, general.calls.streams.keys())
