"""Constructors of the Python client libraries. All clients have `put`, `get` and `close`.

Libraries are imported on first use, because aetcd is optional.
"""

# ruff: noqa: PLC0415

from collections.abc import Sequence
from typing import Any, Final

KEY_FORMAT: Final = b"key-%09d"
_TIMEOUT_S: Final = 5


def _connect_async_kvclient(endpoints: Sequence[str]) -> Any:
    from kvclient import AsyncClient

    return AsyncClient(endpoints, shuffle_endpoints=False)


def _connect_aetcd(endpoints: Sequence[str]) -> Any:
    import aetcd

    host, _, port = endpoints[0].rpartition(":")
    options = {"grpc.max_receive_message_length": -1}  # the default of 4 MiB is too small for a large range
    return aetcd.Client(host=host, port=int(port), timeout=_TIMEOUT_S, options=options)


ASYNC_CLIENTS: Final = {"kvclient": _connect_async_kvclient, "aetcd": _connect_aetcd}
