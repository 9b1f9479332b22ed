"""Python client for kvstore and other servers that implement the etcd v3 API.

Use `Client` in blocking code and `AsyncClient` with asyncio:

    from kvclient import Client

    with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

Retries never apply a write twice. If the client cannot determine whether a write was applied, it raises
`UnknownOutcome`; any other error means that the write was not applied.

This module exports the classes that an application creates, and the errors that it commonly catches. All errors are in
`kvclient.errors`. The types of results, and of objects such as locks, are in `kvclient.types`. You can also import
those types by name, as in `from kvclient import Lock`. `from kvclient import *` leaves them out, because they would
shadow standard library names such as `Lock` and `Event`.
"""

import importlib
from typing import TYPE_CHECKING, Any

from kvclient.errors import ClientClosed as ClientClosed
from kvclient.errors import ClusterBehind as ClusterBehind
from kvclient.errors import ClusterChanged as ClusterChanged
from kvclient.errors import Compacted as Compacted
from kvclient.errors import DeadlineExceeded as DeadlineExceeded
from kvclient.errors import FailedPrecondition as FailedPrecondition
from kvclient.errors import InvalidArgument as InvalidArgument
from kvclient.errors import KvError as KvError
from kvclient.errors import LeaseLost as LeaseLost
from kvclient.errors import NotAcquired as NotAcquired
from kvclient.errors import NotFound as NotFound
from kvclient.errors import PermissionDenied as PermissionDenied
from kvclient.errors import QuotaExceeded as QuotaExceeded
from kvclient.errors import RequestRejected as RequestRejected
from kvclient.errors import ResourceExhausted as ResourceExhausted
from kvclient.errors import Unavailable as Unavailable
from kvclient.errors import UnknownOutcome as UnknownOutcome
from kvclient.model.transaction import Compare as Compare
from kvclient.model.transaction import Delete as Delete
from kvclient.model.transaction import Get as Get
from kvclient.model.transaction import Increment as Increment
from kvclient.model.transaction import Put as Put
from kvclient.model.values import BYTES as BYTES
from kvclient.model.values import JSON as JSON
from kvclient.model.values import TEXT as TEXT
from kvclient.model.values import Codec as Codec
from kvclient.model.values import UndecodableValue as UndecodableValue
from kvclient.recipes._update import DELETE as DELETE

if TYPE_CHECKING:
    from kvclient import types as types
    from kvclient.async_client import AsyncClient as AsyncClient
    from kvclient.blocking.client import Client as Client
    from kvclient.types import *  # noqa: F403
else:
    _CLIENTS = {"AsyncClient": "kvclient.async_client", "Client": "kvclient.blocking.client"}
    __all__ = sorted(
        [*_CLIENTS, *(name for name in globals() if name[0].isupper() and name not in ("TYPE_CHECKING", "Any"))]
    )

    def _import_library() -> Any:
        """Import the whole library, when a program first asks for a client or a type. Return `kvclient.types`.

        From then on, no call imports anything. So a program that has a client can fork, handle signals or change its
        user. The imports are not at the top of this module because `kv-client` starts faster without most of them.
        """
        importlib.import_module("kvclient.api.copy")  # the types import every other feature
        return importlib.import_module("kvclient.types")

    def __getattr__(name: str) -> object:
        if name[0].isupper() or name == "types":  # any other name is a submodule, for which Python asks here first
            types = _import_library()
            if name in _CLIENTS:
                return getattr(importlib.import_module(_CLIENTS[name]), name)
            if name in types.__all__:
                return getattr(types, name)
            if name == "types":
                return types
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__, *_import_library().__all__})


# The version is written out instead of being read from the package metadata. Metadata is looked up by the name of a
# distribution, and two different distributions ship this package.
__version__ = "1.2.0"
