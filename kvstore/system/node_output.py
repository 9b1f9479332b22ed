"""The parts of a node's output that are read by the program that started it. Writer and reader both use this module."""

import json
from contextlib import suppress
from typing import Final

READY_MESSAGE: Final = "accepting client requests on "
"""Precedes the client address in the log once a node has started, even if it has no quorum."""

JOINED_MESSAGE: Final = "ready to serve client requests"
"""Logged once the cluster has accepted the node. This is etcd's wording, which the tools that launch it wait for."""

JSON_START_ERROR_VARIABLE: Final = "KV_START_ERROR_AS_JSON"
"""If this environment variable is set, a node that cannot start prints `encode_start_error` instead of prose."""


def encode_start_error(problem: str) -> str:
    """Return one line that carries `problem`."""
    return json.dumps({"start_error": problem})


def find_start_error(output: bytes) -> str | None:
    """Return the problem of the first line from `encode_start_error`, or None if there is no such line."""
    for line in output.splitlines():
        with suppress(ValueError, TypeError, KeyError):
            return str(json.loads(line)["start_error"])
    return None
