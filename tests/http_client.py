"""A helper for plain HTTP requests whose error responses matter as much as their successes."""

from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from tests.waiting import WAIT_S

_OPENER = build_opener(ProxyHandler({}))


def fetch_status_and_body(url: str, body: str | None = None) -> str:
    """GET `url`, or POST `body` to it. Return a text such as "200 ok", or an empty string if nothing answers."""
    try:
        response = _OPENER.open(url, body and body.encode(), WAIT_S)
    except HTTPError as error:
        response = error
    except OSError:
        return ""
    with response:
        return f"{response.status} {response.read().decode()}"
