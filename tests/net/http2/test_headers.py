"""The reuse of parsed request headers."""

from hpack import Encoder

from kvstore.net.http2.headers import HeaderReader
from tests.net.http2.helpers import REQUEST_HEADERS


def test_calls_share_their_headers_only_if_the_rounded_deadline_and_all_else_are_equal():
    encoder, reader = Encoder(), HeaderReader()
    first, similar, sooner, other_user = (
        reader.read(encoder.encode([*REQUEST_HEADERS, ("grpc-timeout", timeout), ("token", token)]))
        for timeout, token in (("5099m", "a"), ("5001m", "a"), ("4000m", "a"), ("5099m", "b"))
    )
    assert similar is first
    assert (first.timeout_s, sooner.timeout_s) == (5, 4)
    assert dict(other_user.metadata)["token"] == "b"
