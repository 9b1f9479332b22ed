"""Test servers on loopback ports. They run on a background event loop so that tests can block."""

import asyncio
import base64
import socket
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

import grpc
import grpc.aio
import pytest
from kvclient import DeadlineExceeded, KvError, Unavailable, UnknownOutcome
from kvproto.error_details import ErrorDetails

from kvstore.api.frontend import Frontend
from tests.api.fake_replica import FakeReplica, etcd_methods
from tests.waiting import WAIT_S


def expect_error_at_deadline(operation: Callable[[float], object], kind: type[KvError], text: str = "") -> KvError:
    """Assert that `operation(timeout_s)` fails with `kind` and a message that contains `text`, and return the error.

    On a busy machine a short timeout can expire before the answer arrives, so longer ones are tried too.
    """
    for timeout_s in (0.3, 3.0, 30.0):
        with pytest.raises(KvError) as error:
            operation(timeout_s)
        if type(error.value) is kind and text in str(error.value):
            return error.value
        assert type(error.value) in {DeadlineExceeded, Unavailable, UnknownOutcome}, repr(error.value)
    raise AssertionError(f"expected {kind.__name__} {text!r} within {timeout_s:g} s, not {error.value!r}")


class EventLoop:
    """A loop that runs in a thread until `stop`."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(_handle_exception)
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(WAIT_S)

    def call(self, function: Callable[[], Any]) -> Any:
        async def work() -> Any:
            return function()

        return self.run(work())

    def stop(self) -> None:
        self.run(self.loop.shutdown_asyncgens())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(WAIT_S)
        self.loop.close()


def _handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore the BlockingIOError from grpc.aio's shared wakeup socket."""
    if not isinstance(context.get("exception"), BlockingIOError):
        loop.default_exception_handler(context)


@cache
def shared_loop() -> EventLoop:
    """Return the loop of all test servers and asyncio clients. grpc.aio logs errors when used from several loops."""
    return EventLoop()


class ApiServer:
    """Serves kvstore's implementation of the etcd API on top of a fake replica. A restart keeps its port and data.

    Like etcd, it lacks kvstore's own RPC for sending batches of calls on one stream.
    """

    def __init__(self) -> None:
        self.loop = shared_loop()
        self.port = 0
        self.replica: FakeReplica = self.loop.call(FakeReplica)
        self._frontend: Frontend | None = None
        self.start()

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def start(self) -> None:
        async def work() -> None:
            self._frontend = Frontend(etcd_methods(self.replica))
            self.port = self._frontend.listen(self.endpoint)
            await self._frontend.start()

        self.loop.run(work())

    def stop(self) -> None:
        frontend, self._frontend = self._frontend, None
        if frontend is not None:
            self.loop.run(frontend.stop(grace_s=0))

    def lose_quorum(self) -> None:
        """Block all requests that need a quorum."""
        self.loop.call(self.replica.lose_quorum)

    @property
    def proposed_writes(self) -> int:
        """The number of writes proposed. A log entry counts as one, unless it combines several puts."""
        return sum(len(entry.put_batch.keys) or 1 for entry in self.replica.proposed)

    def close(self) -> None:
        self.loop.call(self.replica.regain_quorum)
        self.stop()
        self.loop.call(self.replica.store._connection.close)


@contextmanager
def api_server() -> Iterator[ApiServer]:
    server = ApiServer()
    try:
        yield server
    finally:
        server.close()


@dataclass(frozen=True)
class Respond:
    payload: bytes


@dataclass(frozen=True)
class Reject:
    code: grpc.StatusCode
    text: str
    reason: str = ""


@dataclass(frozen=True)
class Hang:
    """Never responds."""


Step = Respond | Reject | Hang


@dataclass
class ScriptedServer:
    """Records each unary call and handles it with the next step of `script`. The last step repeats."""

    script: list[Step]
    port: int = 0
    calls: list[tuple[str, bytes]] = field(default_factory=list)
    call_arrived: threading.Event = field(default_factory=threading.Event)
    metadata: list[dict[str, str]] = field(default_factory=list)

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def handle(self, method: str, request: bytes, context: "grpc.aio.ServicerContext[bytes, bytes]") -> bytes:
        self.calls.append((method, request))
        self.metadata.append(dict(context.invocation_metadata() or ()))
        step = self.script[min(len(self.calls), len(self.script)) - 1]
        self.call_arrived.set()
        match step:
            case Respond(payload):
                return payload
            case Reject(code, text, reason):
                if trailer := ErrorDetails(reason).to_trailer(code.value[0], text):
                    context.set_trailing_metadata([("grpc-status-details-bin", base64.b64decode(trailer + "=="))])
                await context.abort(code, text)
            case Hang():
                await asyncio.Event().wait()
        raise AssertionError("unreachable")


@contextmanager
def grpc_server(route: Callable[[str], grpc.RpcMethodHandler | None]) -> Iterator[int]:
    """Run a grpcio server and yield its port. `route` maps a method's path to its handler."""

    class Router(grpc.GenericRpcHandler):
        def service(self, handler_call_details):
            return route(handler_call_details.method)

    loop = shared_loop()
    server = loop.call(lambda: grpc.aio.server(handlers=[Router()], options=[("grpc.so_reuseport", 0)]))
    port = server.add_insecure_port("127.0.0.1:0")
    loop.run(server.start())
    try:
        yield port
    finally:
        loop.run(server.stop(grace=None))


@contextmanager
def scripted_server(*script: Step) -> Iterator[ScriptedServer]:
    def route(method: str) -> grpc.RpcMethodHandler | None:
        if method.startswith("/kvstore."):
            return None  # like etcd, offer none of kvstore's own RPCs
        return grpc.unary_unary_rpc_method_handler(partial(server.handle, method))

    server = ScriptedServer(list(script))
    with grpc_server(route) as server.port:
        yield server


@contextmanager
def unused_endpoint() -> Iterator[str]:
    """Yield an endpoint that refuses connections: its port is bound but not listening."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{sock.getsockname()[1]}"
