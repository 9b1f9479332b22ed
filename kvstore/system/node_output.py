"""The lines of a node's output that tell the program that launched it whether the start has succeeded.

The node and its launchers both import this module, so that they agree on the text.
"""

import json
from contextlib import suppress
from typing import Final

READY_MESSAGE: Final = "accepting client requests on "
"""Logged, followed by the client address, once a node has started, even if it has no quorum."""

JOINED_MESSAGE: Final = "ready to serve client requests"
"""Logged once the cluster has accepted the node. The text is etcd's, because tools that launch etcd wait for it."""

JSON_START_ERROR_VARIABLE: Final = "KV_START_ERROR_AS_JSON"
"""If this environment variable is set, a node that cannot start prints the reason with `encode_start_error`."""


def encode_start_error(problem: str) -> str:
    """Return one line of JSON that says why the node cannot start, such as `{"start_error": "..."}`."""
    return json.dumps({"start_error": problem})


def find_start_error(output: bytes) -> str | None:
    """Find the first line in `output` that `encode_start_error` produced, and return its message, or else None."""
    for line in output.splitlines():
        with suppress(ValueError, TypeError, KeyError):
            return str(json.loads(line)["start_error"])
    return None
