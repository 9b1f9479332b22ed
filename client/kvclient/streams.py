"""A gRPC stream that answers one request with many messages, and one way to say how it ended."""

import asyncio
from types import TracebackType
from typing import Final, Self, TypeAlias

import grpc
import grpc.aio

from kvclient.decisions import Failure
from kvclient.errors import Code
from kvclient.shell import failure_of

__all__ = ["AnswerStream"]

_Call: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes]"

_NEEDS_LEADER: Final = (("hasleader", "true"), ("kvstore-fail-fast", "true"))


class AnswerStream:
    """Used as a context manager: it ends with the block, however that ends.

    ``keeps_asking``: our side stays open after the request, for a server that takes its end for the end of everything.
    """

    def __init__(
        self, channel: "grpc.aio.Channel", endpoint: str, method: str, request: bytes, *, keeps_asking: bool
    ) -> None:
        self._endpoint = endpoint
        self._request: bytes | None = request
        self._keeps_asking = keeps_asking
        self._call: _Call = channel.stream_stream(method, None, None)(
            None, metadata=_NEEDS_LEADER, wait_for_ready=False
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._call.cancel()

    async def read(self) -> bytes | Failure | None:
        """The next message; None at the good end; else how it ended."""
        try:
            request, self._request = self._request, None
            if request is not None:
                await self._ask(request)
            payload = await self._call.read()
            return payload if isinstance(payload, bytes) else await self._end()
        except grpc.RpcError as error:
            return failure_of(error, endpoint=self._endpoint)
        except KeyError as status:  # how grpc.aio takes a status that it has no name for
            return Failure(Code.UNKNOWN, f"status {status}", self._endpoint)
        except (grpc.aio.BaseError, asyncio.InvalidStateError):  # the call or its channel was closed meanwhile
            return Failure(Code.UNAVAILABLE, "the connection was closed", self._endpoint)

    async def _ask(self, request: bytes) -> None:
        try:
            await self._call.write(request)
            if not self._keeps_asking:
                await self._call.done_writing()
        except asyncio.InvalidStateError:
            pass  # the server has ended it already; reading says how

    async def _end(self) -> Failure | None:
        """``read`` of grpc.aio says that there is no more, not whether all is well."""
        status = await self._call.code()
        if status is grpc.StatusCode.OK:
            return None
        return Failure(Code[status.name], " ".join((await self._call.details() or "").split()), self._endpoint)
