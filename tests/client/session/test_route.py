"""Endpoint parsing, channel options and endpoint selection."""

from random import Random

from kvclient._transport import BAD_HINT_ENDPOINT_TTL_S, BAD_HINT_TTL_S, BAD_HINTS_MAX, EndpointSelector


def make_selector(*endpoints: str, first: int = 0) -> EndpointSelector:
    return EndpointSelector(endpoints, first=first, rng=Random(1))


def test_backoff_starts_after_the_first_round():
    selector = make_selector("a:1", "b:1", "c:1")
    visited, backoffs = [], []
    for _ in range(30):
        visited.append(selector.endpoint)
        backoffs.append(selector.on_failure(selector.endpoint))
    assert visited[:4] == ["a:1", "b:1", "c:1", "a:1"]
    assert backoffs[:2] == [0.0, 0.0]
    assert 0.01 <= backoffs[2] <= 0.02
    assert 0.02 <= backoffs[5] <= 0.04
    assert 0.5 <= backoffs[-1] <= 1.0, "the backoff is capped"
    selector.on_connected("b:1")
    assert (selector.endpoint, selector.on_failure("b:1"), selector.endpoint) == ("b:1", 0.0, "c:1")


def test_failure_of_unlisted_address_keeps_the_position():
    selector = make_selector("a:1", "b:1")
    assert selector.on_failure("elsewhere:1") == 0.0
    assert selector.endpoint == "a:1"


def test_single_endpoint_is_retried_after_backoff():
    selector = make_selector("a:1")
    assert selector.on_failure("a:1") > 0
    assert selector.endpoint == "a:1"


def test_leader_address_selection():
    selector = make_selector("a:1", "b:1", first=1)
    assert selector.index == 1

    def select(*urls: str, now: float = 0.0) -> str | None:
        return selector.leader_address(urls, connected="a:1", now=now)

    assert select("http://elsewhere:1", "http://b:1") == "b:1", "configured endpoints are preferred"
    assert select("http://elsewhere:1/") == "elsewhere:1"
    assert select() is select("http://a:1") is select("https://b:1") is select("unix:x") is None
    for address, seconds in (("b:1", BAD_HINT_ENDPOINT_TTL_S), ("elsewhere:1", BAD_HINT_TTL_S)):
        selector.mark_bad_hint(address, now=5.0)
        assert select(address, now=5.0) is select(address, now=4.9 + seconds) is None
        assert select(address, now=5.0 + seconds) == address


def test_bad_hints_are_bounded():
    selector = make_selector("a:1")
    for number in range(10_000):
        selector.mark_bad_hint(f"h{number}:1", now=0.0)
    assert len(selector._bad_hints) <= BAD_HINTS_MAX
