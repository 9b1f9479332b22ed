"""Serves the web console: the static files in `ui/`, under `/ui/`.

The files are public and contain no data. The page calls the JSON API like any other client, so it can show only what
its user may read.
"""

from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from typing import Final

from kvstore.api.frontend.gateway.messages import HttpResponse

_CONTENT_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
# The console shows keys and values, which are untrusted, so its scripts must never insert a string into the page as
# HTML. This Content Security Policy makes the browser enforce that. The browser accepts HTML from a script only as a
# Trusted Types object, and the policy forbids creating any such object.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS: Final = (
    ("Content-Security-Policy", _POLICY),
    ("Referrer-Policy", "same-origin"),
    ("Cache-Control", "no-cache"),
)


@cache
def console_responses() -> Mapping[str, HttpResponse]:
    """Return the response for each of the console's URL paths.

    The console's files are read once and cached, so a path from a request is never used to open a file.
    """
    directory = files("kvstore.api.frontend.gateway") / "ui"
    responses = {}
    for file in directory.iterdir():
        _, _, extension = file.name.rpartition(".")
        if extension in _CONTENT_TYPES:
            content_type = f"{_CONTENT_TYPES[extension]}; charset=utf-8"
            responses[f"/ui/{file.name}"] = HttpResponse(200, content_type, file.read_bytes(), _HEADERS)

    # The redirect is relative, like all of the console's URLs, so that a proxy can serve the console under any path.
    redirect = HttpResponse(302, "text/plain", b"The console is at /ui/\n", (("Location", "ui/"),))
    return responses | {"/": redirect, "/ui": redirect, "/ui/": responses["/ui/index.html"]}
