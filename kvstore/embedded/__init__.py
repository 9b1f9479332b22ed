"""`kvstore.open` and `kvstore.open_async`, with which an application opens a data directory like a file.

Each runs a node for the directory in a child process, or shares a node that is already running, and returns a client.

- `node` starts, shares and supervises the process.
- `settings` converts keyword arguments to the node's configuration.
- `clients` ties the node's lifetime to the client's.
- `local_reads` answers gets without calling the node.
"""

# ruff: noqa: A001  # `open` shadows the builtin on purpose, as it does in `shelve` and `dbm`

import os
import sys
from collections.abc import Generator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeVar, cast, overload

from kvstore.embedded.node import EmbeddedNode
from kvstore.embedded.settings import OpenError

if TYPE_CHECKING:
    from kvclient import AsyncClient, Client, Codec
    from kvclient.model.results import V
else:
    V = TypeVar("V")

__all__ = ["OpenError", "PendingClient", "open", "open_async"]

# The keyword arguments that configure the client. All others configure the node.
_CLIENT_OPTIONS: Final = ("timeout", "exactly_once", "user", "password", "values")


@overload
def open(
    path: str | os.PathLike[str], *, values: "Codec[V] | Literal['bytes'] | None" = None, **settings: Any
) -> "Client[V]": ...
@overload
def open(path: str | os.PathLike[str], *, values: Literal["text"], **settings: Any) -> "Client[str]": ...
@overload
def open(path: str | os.PathLike[str], *, values: Literal["json"], **settings: Any) -> "Client[Any]": ...
def open(path: str | os.PathLike[str], *, values: object = None, **settings: Any) -> "Client[Any]":
    """Open the store in a directory, creating it if necessary, and return a client of it.

    All processes that open the same directory share one node. If the node dies, one of these processes restarts it. The
    node stops once every process has closed its client or exited. A forked child can keep using the client.

    The call returns once the node is serving, or is waiting for other nodes of its cluster.

    Args:
        path: A data directory, as for `kv-server --data-dir`. With `auto_join` or `replace`, it must be absolute.
        values: The format of values, as for `Client`.
        **settings: The flags of `kv-server`, with underscores: `id=1, peers={1: "db1:2380", 2: "db2:2380"}`. They are
            saved in the directory, and still apply when a later call omits them. However, passing `peers` or `join`
            discards the saved `peers`, `join`, `auto_join`, `replace` and `learner`. Pass None to restore a setting's
            default. If the node is already running with different settings or an earlier release, it is stopped and
            started anew. The keywords `timeout`, `exactly_once`, `user` and `password` configure the client instead of
            the node.

    Raises:
        OpenError: If the directory belongs to another user, is locked by `kv-server`, holds unrelated files or cannot
            be written. Also if `path` looks like a network address, if a setting is invalid or conflicts with the
            directory's data, or if the program is a frozen executable, for example one built with PyInstaller.
    """
    _check_uwsgi_options()
    return cast("Client[Any]", _open(path, settings | {"values": values}, is_async=False))


@overload
def open_async(
    path: str | os.PathLike[str], *, values: "Codec[V] | Literal['bytes'] | None" = None, **settings: Any
) -> "PendingClient[V]": ...
@overload
def open_async(path: str | os.PathLike[str], *, values: Literal["text"], **settings: Any) -> "PendingClient[str]": ...
@overload
def open_async(path: str | os.PathLike[str], *, values: Literal["json"], **settings: Any) -> "PendingClient[Any]": ...
def open_async(path: str | os.PathLike[str], *, values: object = None, **settings: Any) -> "PendingClient[Any]":
    """Open a store for asyncio, without blocking the event loop. The arguments and errors are as for `open`.

    Write `async with kvstore.open_async(path) as kv`, or `kv = await kvstore.open_async(path)`.
    """
    return PendingClient(path, settings | {"values": values})


class PendingClient(Generic[V]):
    """The result of `open_async`. Use it with `await` or `async with` to get an `AsyncClient`."""

    def __init__(self, path: str | os.PathLike[str], settings: dict[str, Any]) -> None:
        self._path = path
        self._settings = settings

    def __bool__(self) -> bool:
        raise TypeError("the store has not been opened yet, so it has no truth value; use async with or await")

    def __await__(self) -> Generator[Any, None, "AsyncClient[V]"]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> "AsyncClient[V]":
        import asyncio  # noqa: PLC0415  # slow to import, and `open` should start its node first

        _check_uwsgi_options()
        # If this task is cancelled, the thread still finishes opening the store. The node is not leaked: nothing refers
        # to the client that the thread returns, so the client is garbage-collected, which releases the node.
        client = await asyncio.to_thread(_open, self._path, self._settings, is_async=True)
        self._client = cast("AsyncClient[V]", client)
        return self._client

    async def __aexit__(self, *_exc_info: object) -> None:
        await self._client.close()


def _check_uwsgi_options() -> None:
    if "uwsgi" in sys.modules:  # elsewhere, the node should start before the slow import of the client
        from kvclient.shared.process import check_uwsgi_options  # noqa: PLC0415

        check_uwsgi_options()


def _open(path: str | os.PathLike[str], settings: dict[str, Any], *, is_async: bool) -> "Client | AsyncClient":
    """Start or attach to the directory's node, and return a client of it. On failure, release the node again."""
    options: dict[str, Any] = {name: settings.pop(name) for name in _CLIENT_OPTIONS if name in settings}
    with ExitStack() as on_failure:
        node = on_failure.enter_context(EmbeddedNode(path, settings))
        from kvstore.embedded import clients  # noqa: PLC0415  # imported late, to overlap with the node's start

        client_class = clients.EmbeddedAsyncClient if is_async else clients.EmbeddedClient
        client = client_class(node, options)
        node.wait_started()
        on_failure.pop_all()
    return client
