"""The description of an RPC method: its path, message classes, handlers and access policy."""

from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from google.protobuf.message import Message

from kvstore.api.base import Context
from kvstore.api.batch import BatchHandler

StreamHandler = Callable[
    [AsyncIterator[Any], Context], AsyncIterator[Message | bytes | list[bytes] | tuple[bytes, ...]]
]
"""Consumes requests and yields responses, or fails by raising `ApiError`.

A response is a message, its encoding, or a list of the parts of its encoding. A tuple holds several encoded responses.
"""

Handler = Callable[[Any, Context], Coroutine[Any, Any, Message | list[bytes]]]
"""Returns the response to a unary request, or the encoded parts of a large one. Fails by raising `ApiError`."""


class Policy(Enum):
    """Who may call a method while authentication is enabled."""

    PUBLIC = auto()
    """Anyone who can connect."""
    USER = auto()
    """Any authenticated user. Access to keys also requires a permission for them."""
    USER_OR_PEER = auto()
    """Any authenticated user, or a node that presents its peer TLS certificate, as it does to join the cluster."""
    ROOT = auto()
    """Users with the root role."""


@dataclass(frozen=True, slots=True)
class Method:
    """An RPC method at `/package.Service/Name`. It has either a `handler` or a `stream_handler`."""

    path: str
    handler: Handler | None
    request_class: type[Message]
    response_class: type[Message]
    stream_handler: StreamHandler | None = None
    batch_handler: BatchHandler | None = None
    """Serves several unary calls at once. Requests that it does not accept go to `handler`."""
    policy: Policy = field(kw_only=True)

    @property
    def service(self) -> str:
        """The service name, including its package."""
        return self.path.split("/")[1]

    @property
    def name(self) -> str:
        """The method name within its service."""
        return self.path.split("/")[2]
