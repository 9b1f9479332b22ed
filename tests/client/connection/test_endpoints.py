"""Endpoint parsing, connect timeouts and endpoint selection.

A *hint* is a leader address that a server advertises. A bad hint is one that did not work, and is ignored for a while.
That time is shorter if the address is also one of the configured endpoints.
"""

import pytest
from kvclient._connection.context import ClientContext
from kvclient.shared.endpoints import (
    BAD_CONFIGURED_HINT_TTL_S,
    BAD_HINT_TTL_S,
    BAD_HINTS_MAX,
    LeaderHints,
    parse_endpoints,
)


def test_leader_address_selection():
    selector = LeaderHints(["a:1", "b:1"])

    def select(*urls: str, now: float = 0.0) -> str | None:
        """Return the address that a client connected to "a:1" switches to if the leader advertises `urls`."""
        plaintext_addresses = ClientContext("a:1", timeout_s=1).allowed_addresses(urls)
        return selector.choose_leader_address(plaintext_addresses, connected="a:1", now=now)

    assert select("http://elsewhere:1", "http://b:1") == "b:1", "configured endpoints are preferred"
    assert select("http://elsewhere:1/") == "elsewhere:1"
    assert select() is None
    assert select("http://a:1") is None, "the client is already connected to it"
    assert select("https://b:1") is select("unix:x") is None, "this client speaks only plaintext TCP"
    for address, seconds in (("b:1", BAD_CONFIGURED_HINT_TTL_S), ("elsewhere:1", BAD_HINT_TTL_S)):
        selector.mark_bad_leader_address(address, now=5.0)
        assert select(address, now=5.0) is select(address, now=4.9 + seconds) is None
        assert select(address, now=5.0 + seconds) == address


def test_bad_hints_are_bounded():
    """The selector remembers only a limited number of advertised leader addresses that did not work."""
    selector = LeaderHints(["a:1"])
    for number in range(10_000):
        selector.mark_bad_leader_address(f"h{number}:1", now=0.0)
    assert len(selector._bad_hints) <= BAD_HINTS_MAX


@pytest.mark.parametrize(
    ("endpoints", "parsed"),
    [
        ("a:1", ("a:1",)),
        ("a:1,b:2", ("a:1", "b:2")),
        (" a:1 , b:2 ,", ("a:1", "b:2")),
        (["a:1", "b:2,c:3"], ("a:1", "b:2", "c:3")),
        (("a:1" for _ in range(1)), ("a:1",)),
        ("a:1,a:1,b:2", ("a:1", "b:2")),
        ("a", ("a:2379",)),
        ("http://a:1", ("a:1",)),
        ("https://a:1", ("a:1",)),
        ("HTTP://a/", ("a:2379",)),
        ("[::1]:1", ("[::1]:1",)),
        ("[::1]", ("[::1]:2379",)),
        ("http://[::1]:65535/", ("[::1]:65535",)),
    ],
)
def test_parse_endpoints(endpoints, parsed):
    assert parse_endpoints(endpoints) == parsed


@pytest.mark.parametrize(
    ("endpoints", "reason"),
    [
        ("", "no endpoint"),
        (" , ", "no endpoint"),
        ([], "no endpoint"),
        ("ftp://host", "only http://"),
        ("unix://", "has no path"),
        (":1", "not host:port"),
        ("::1", "needs brackets"),
        ("localhost:2379 localhost:2389", "with commas"),
        ("http://a:1;http://b:2", "with commas"),
        ("a b", "with commas"),
        ("a/b:1", "not host:port"),
        ("http://a:1/v3", "not host:port"),
        ("a:", "port ''"),
        ("a:0", "port '0'"),
        ("a:65536", "port '65536'"),
        ("a:x", "port 'x'"),
        ("a:-1", "port '-1'"),
        ("a:²", "port '²'"),
    ],
)
def test_invalid_endpoints(endpoints, reason):
    with pytest.raises(ValueError, match=r"endpoint") as error:
        parse_endpoints(endpoints)
    assert reason in str(error.value)


def test_connect_timeout_is_a_share_of_the_call_timeout():
    def connect_ms(endpoint_count: int, timeout_s: float) -> int:
        return ClientContext(list("abc"[:endpoint_count]), timeout_s=timeout_s).connect_timeout_s * 1000

    # The call timeout is divided by the number of endpoints plus one.
    assert connect_ms(1, 1.0) == 500
    assert connect_ms(3, 1.0) == 250
    assert connect_ms(1, 60.0) == 500, "upper bound"
    assert connect_ms(3, 0.01) == 50, "lower bound"
