"""Constructors of the Python client libraries. All clients have `put`, `get` and `close`.

Libraries are imported on first use: most are optional, and aetcd and kvclient register conflicting protobuf modules.
"""

# ruff: noqa: PLC0415

import importlib
import sys
from collections.abc import Sequence
from typing import Any, Final

KEY_FORMAT: Final = b"key-%09d"
_TIMEOUT_S: Final = 5


def _connect_async_kvclient(endpoints: Sequence[str]) -> Any:
    from kvclient import AsyncClient

    return AsyncClient(endpoints)


def _connect_aetcd(endpoints: Sequence[str]) -> Any:
    import aetcd

    host, _, port = endpoints[0].rpartition(":")
    return aetcd.Client(host=host, port=int(port), timeout=_TIMEOUT_S)


def _connect_kvclient(endpoints: Sequence[str]) -> Any:
    from kvclient import Client

    return Client(endpoints)


def _connect_etcd3(endpoints: Sequence[str]) -> Any:
    # python-etcd3's generated modules load only with protobuf's slow pure-Python runtime. For a fair measurement,
    # substitute aetcd's, which are generated from the same .proto files.
    for name in ("auth_pb2", "kv_pb2", "rpc_pb2", "rpc_pb2_grpc"):
        sys.modules[f"etcd3.etcdrpc.{name}"] = importlib.import_module(f"aetcd.rpc.{name}")
    import etcd3

    host, _, port = endpoints[0].rpartition(":")
    return etcd3.client(host=host, port=int(port), timeout=_TIMEOUT_S)


ASYNC_CLIENTS: Final = {"kvclient": _connect_async_kvclient, "aetcd": _connect_aetcd}
BLOCKING_CLIENTS: Final = {"kvclient-blocking": _connect_kvclient, "etcd3": _connect_etcd3}
