"""The standard gRPC health service, `grpc.health.v1.Health`. `Frontend` serves it and sets its status.

grpcio-health-checking's asyncio servicer is not used: its status can only be set from a coroutine, and when one of two
watchers of a service disconnects, the other stops receiving updates.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from grpc_health.v1 import health_pb2
from kvproto.status import Code

from kvstore.api import ApiError, Context, Method, Policy

_Status = health_pb2.HealthCheckResponse


class HealthService:
    """Reports one status, initially NOT_SERVING, for all of `services`."""

    def __init__(self) -> None:
        self.services = {""}  # "" is the server as a whole
        self._serving = False
        self._closed = False
        self._changed = asyncio.Event()

    def set_serving(self, serving: bool) -> None:
        """Set the status and notify watchers if it changed."""
        if serving != self._serving:
            self._serving = serving
            self._notify()

    def close(self) -> None:
        """Report NOT_SERVING permanently and end all watches, so that they do not delay shutdown."""
        self._serving = False
        self._closed = True
        self._notify()

    def methods(self) -> tuple[Method, Method]:
        """Return the Check and Watch methods."""
        messages = health_pb2.HealthCheckRequest, health_pb2.HealthCheckResponse
        service = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name
        return (
            Method(f"/{service}/Check", *messages, policy=Policy.PUBLIC, handler=self._check),
            Method(f"/{service}/Watch", *messages, policy=Policy.PUBLIC, stream_handler=self._watch),
        )

    async def _check(self, request: Any, _context: Context) -> Any:
        if request.service not in self.services:
            raise ApiError(Code.NOT_FOUND, f"unknown service {request.service!r}")
        return self._response(request.service)

    async def _watch(self, requests: AsyncIterator[Any], _context: Context) -> AsyncIterator[Any]:
        request = await anext(requests, None)
        if request is None:
            return
        last_response = None
        while True:
            # Read these before yielding, so that a change or close during the send is still reported.
            changed = self._changed
            closed = self._closed
            response = self._response(request.service)
            if response != last_response:
                yield response
                last_response = response
            if closed:
                return
            await changed.wait()

    def _response(self, service: str) -> Any:
        if service not in self.services:
            return _Status(status=_Status.SERVICE_UNKNOWN)
        is_serving = self._serving and not self._closed
        return _Status(status=_Status.SERVING if is_serving else _Status.NOT_SERVING)

    def _notify(self) -> None:
        """Wake all watchers.

        The event is replaced by a new one instead of being cleared. A watcher that is busy sending still holds the old
        event, and must find it set when it next waits.
        """
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
