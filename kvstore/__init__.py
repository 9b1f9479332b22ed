"""A replicated key-value store that uses Multi-Paxos and serves the etcd v3 API.

`open` runs a node for an application and returns a client of it:

    with kvstore.open("app-data") as kv:
        kv.put("greeting", "hello")

To use a cluster that is already running, see the package `kvclient`.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.embedded import OpenError, open, open_async  # noqa: A004

    __version__: str
else:
    # Import on first use, because pytest loads this package in every project that has it installed.
    def __getattr__(name: str) -> object:
        if name == "__version__":
            return importlib.import_module("importlib.metadata").version("paxos-kvstore")
        if name in __all__:
            return getattr(importlib.import_module("kvstore.embedded"), name)
        # Raise ImportError, because `from kvstore import Client` would discard the message of an AttributeError.
        if name in ("Client", "AsyncClient"):
            raise ImportError(f"{name} is in the package kvclient; write: from kvclient import {name}")
        raise AttributeError(f"module 'kvstore' has no attribute {name!r}")


__all__ = ["OpenError", "open", "open_async"]
