"""Python client for kvstore and other servers that implement the etcd v3 API.

Use `Client` in blocking code and `AsyncClient` with asyncio:

    from kvclient import Client

    with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

Retries never apply a write twice. If the client cannot determine whether a write was applied, it raises
`UnknownOutcome`; any other error means that the write was not applied.

This module exports the classes that an application creates, and the errors that it commonly catches. All errors are in
`kvclient.errors`. The types of results, and of objects such as locks, are in `kvclient.types`. They can be imported
from here too, but only by name: `import *` would hide the standard library's `Lock`, `Event` and others.
"""

from kvclient.async_client import AsyncClient
from kvclient.blocking.client import Client
from kvclient.errors import (
    ClientClosed,
    ClusterChanged,
    Compacted,
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    KvError,
    LeaseLost,
    NotAcquired,
    NotFound,
    PermissionDenied,
    RequestRejected,
    ResourceExhausted,
    Unavailable,
    UnknownOutcome,
)
from kvclient.model.transaction import Compare, Delete, Get, Increment, Put
from kvclient.model.values import BYTES, JSON, TEXT, Codec, UndecodableValue
from kvclient.recipes._update import DELETE
from kvclient.types import *  # noqa: F403

__all__ = [
    "BYTES",
    "DELETE",
    "JSON",
    "TEXT",
    "AsyncClient",
    "Client",
    "ClientClosed",
    "ClusterChanged",
    "Codec",
    "Compacted",
    "Compare",
    "DeadlineExceeded",
    "Delete",
    "FailedPrecondition",
    "Get",
    "Increment",
    "InvalidArgument",
    "KvError",
    "LeaseLost",
    "NotAcquired",
    "NotFound",
    "PermissionDenied",
    "Put",
    "RequestRejected",
    "ResourceExhausted",
    "Unavailable",
    "UndecodableValue",
    "UnknownOutcome",
]

__version__ = "1.0.0"  # not read from metadata, because two distributions ship this package
