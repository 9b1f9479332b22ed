"""The reuse of parsed request headers."""

import pytest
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
    assert (first.timeout_s, sooner.timeout_s) == (pytest.approx(5.1), 4)
    assert dict(other_user.metadata)["token"] == "b"


@pytest.mark.parametrize(("unit", "unit_s"), {"H": 3600, "M": 60, "S": 1, "m": 1e-3, "u": 1e-6, "n": 1e-9}.items())
def test_deadline_is_never_early_and_at_most_a_tenth_late(unit, unit_s):
    for count in (0, 1, 99, 100, 101, 119, 999, 1001, 10_999, 10_999_871, 99_999_999):
        headers = HeaderReader().read(Encoder().encode([*REQUEST_HEADERS, ("grpc-timeout", f"{count:08}{unit}")]))
        assert count * unit_s <= headers.timeout_s <= 1.1 * count * unit_s
