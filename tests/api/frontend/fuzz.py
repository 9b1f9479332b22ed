"""The fuzz target for `GrpcConnection` and `CallBatch`: two connections call the real services over a `FakeReplica`.

For any input, nothing raises or logs an error, every complete unary call is answered, and closing the connections
leaves no task and no charge. The sockets are in memory and the scheduler's clock counts its readings, so inputs replay.

The first byte of an input sets the speed of that clock. The rest is a list of steps, as `step` encodes them. Most steps
make valid frames, because random bytes would seldom get past HTTP/2.
"""

import asyncio
import enum
import io
import itertools
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from logging.handlers import BufferingHandler

from kvproto.etcd.rpc_pb2 import LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest
from prometheus_client import CollectorRegistry

from kvstore.api.frontend.admission import Dispatcher
from kvstore.api.frontend.gateway import Gateway, Probes
from kvstore.api.frontend.grpc_connection import GrpcConnection
from kvstore.api.frontend.unary import CallBatch
from kvstore.api.metrics import RequestMetrics
from kvstore.callers import Scheduler
from kvstore.net.http2.frames import DATA, END_STREAM, RST_STREAM, frame
from kvstore.net.scheduled import ScheduledTransport
from tests.api.fake_replica import FakeReplica, etcd_methods
from tests.api.frontend.helpers import HTTP2_HANDSHAKE, headers_frame
from tests.net.http2.helpers import grpc_message
from tests.state.helpers import delete, get, grant, put, txn

METHODS = ("KV/Put", "KV/Range", "KV/DeleteRange", "KV/Txn", "Lease/LeaseGrant", "Lease/LeaseKeepAlive", "Watch/Watch")
_HEADERS = [headers_frame(method) for method in (*METHODS, "KV/Unknown")]
_PASSES_MAX = 100_000


class Action(enum.IntEnum):
    CALL = 0  # a whole call of the method that the argument selects
    START = 1  # only its headers
    MESSAGE = 2  # on the stream that the argument selects, counting back from the newest
    END = 3  # the same stream's last bytes, which need not be a message
    RESET = 4
    RAW = 5  # any bytes
    DELIVER = 6  # the server reads what was written, and the argument gives it that many event loop passes
    SWITCH = 7  # to the other connection
    TOGGLE_QUORUM = 8
    RECONNECT = 9


def step(action: Action, argument: int = 0, payload: bytes = b"") -> bytes:
    """Encode a step. The payload has at most 255 bytes."""
    return bytes([action, argument, len(payload)]) + payload


def _call(method: str, request) -> bytes:
    return step(Action.CALL, METHODS.index(method), request.SerializeToString())


def _stream(method: str, request) -> bytes:
    return step(Action.START, METHODS.index(method)) + step(Action.MESSAGE, 0, request.SerializeToString())


_PUT, _GET, _RUN = _call("KV/Put", put(b"a", b"1")), _call("KV/Range", get(b"a")), step(Action.DELIVER, 8)
_SWITCH = step(Action.SWITCH)
SEED_INPUTS = (
    _PUT * 3 + _GET * 3 + _RUN + _call("KV/DeleteRange", delete(b"a")) + _call("KV/Txn", txn(success=[put(b"b")])),
    # Calls that arrive alone on two connections share a batch.
    (_PUT + _RUN + _SWITCH) * 2 + (_PUT + step(Action.DELIVER) + _SWITCH) * 2 + step(Action.RESET) + _RUN,
    step(Action.TOGGLE_QUORUM) + _PUT * 2 + _RUN + step(Action.RESET) + _GET + _RUN + step(Action.RECONNECT),
    _stream("Watch/Watch", WatchRequest(create_request=WatchCreateRequest(key=b"a"))) + _RUN + _PUT + _RUN,
    _call("Lease/LeaseGrant", grant(7, 60)) + _stream("Lease/LeaseKeepAlive", LeaseKeepAliveRequest(ID=7)) + _RUN,
    _stream("KV/Put", put(b"a")) + _RUN + step(Action.END) + step(Action.RAW, 0, frame(RST_STREAM, 0, 1, bytes(4))),
    # Several kilobytes, with requests that are too large to be parsed without a look at the clock.
    (_PUT + _call("KV/Put", put(b"large", bytes(245)))) * 12 + _GET * 40 + step(Action.RESET, 3),
)


class _Socket(asyncio.Transport):
    """A socket whose client reads everything at once."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self._is_closing = False

    def close(self) -> None:
        self._is_closing = True

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def get_write_buffer_size(self) -> int:
        return 0

    def _ignore(self, *_: object) -> None:
        pass

    write = write_eof = pause_reading = resume_reading = _ignore


class _Client:
    def __init__(self, dispatcher: Dispatcher, scheduler: Scheduler) -> None:
        self.server = GrpcConnection(Gateway(dispatcher, Probes(dispatcher, CollectorRegistry())), lambda: None)
        self._account = scheduler.open(scheduler.pool("client port"), "127.0.0.1")
        self._socket = _Socket()
        self._transport = ScheduledTransport(self._account, self.server, ("127.0.0.1", 1))
        self._transport.connection_made(self._socket)
        self._unsent = HTTP2_HANDSHAKE
        self._newest_stream_id = -1

    def write(self, action: Action, argument: int, payload: bytes) -> None:
        if action in (Action.CALL, Action.START):
            self._newest_stream_id += 2
            headers = _HEADERS[argument % len(_HEADERS)]
            self._unsent += headers[:5] + self._newest_stream_id.to_bytes(4, "big") + headers[9:]
            argument = 0
        stream_id = max(1, self._newest_stream_id - 2 * argument)
        match action:
            case Action.CALL:
                self._unsent += frame(DATA, END_STREAM, stream_id, grpc_message(payload))
            case Action.MESSAGE:
                self._unsent += frame(DATA, 0, stream_id, grpc_message(payload))
            case Action.END:
                self._unsent += frame(DATA, END_STREAM, stream_id, payload)
            case Action.RESET:
                self._unsent += frame(RST_STREAM, 0, stream_id, bytes(4))
            case Action.RAW:
                self._unsent += payload

    def deliver(self) -> None:
        while self._unsent and not self._socket.is_closing():
            buffer = self._transport.get_buffer(-1)
            data, self._unsent = self._unsent[: len(buffer)], self._unsent[len(buffer) :]
            buffer[: len(data)] = data
            self._transport.buffer_updated(len(data))

    def has_unanswered_calls(self) -> bool:
        return any(isinstance(handler, CallBatch) for handler in self.server.handlers.values())

    def close(self) -> None:
        self._socket.close()
        self._transport.connection_lost(None)
        self._account.close()


def fuzz_frontend(data: bytes) -> None:
    """Run the steps that `data` encodes."""
    with _logged_errors() as errors:
        asyncio.run(_run(data))
    assert not errors, logging.Formatter().format(errors[0])


@contextmanager
def _logged_errors() -> Iterator[list[logging.LogRecord]]:
    """Collect errors, because the server and the event loop log unexpected exceptions instead of raising them."""
    handler = BufferingHandler(capacity=_PASSES_MAX)
    handler.setLevel(logging.ERROR)
    logging.getLogger().addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logging.getLogger().removeHandler(handler)


async def _run(data: bytes) -> None:
    steps = io.BytesIO(data)
    tick_s = int.from_bytes(steps.read(1)) * 1e-5  # at the fastest, a slice lasts two readings
    scheduler = Scheduler(clock=itertools.count(0.0, tick_s).__next__)
    replica = FakeReplica()
    dispatcher = Dispatcher(metrics=RequestMetrics(), on_corruption=logging.getLogger(__name__).error)
    dispatcher.methods = etcd_methods(replica)
    current, other = _Client(dispatcher, scheduler), _Client(dispatcher, scheduler)
    clients = [current, other]

    while len(head := steps.read(3)) == 3:
        action, argument, payload = Action(head[0] % len(Action)), head[1], steps.read(head[2])
        match action:
            case Action.DELIVER:
                current.deliver()
                for _ in range(argument % 16):
                    await asyncio.sleep(0)
            case Action.SWITCH:
                current, other = other, current
            case Action.TOGGLE_QUORUM if replica.quorum.is_set():
                replica.lose_quorum()
            case Action.TOGGLE_QUORUM:
                replica.regain_quorum()
            case Action.RECONNECT:
                current.close()
                current = _Client(dispatcher, scheduler)
                clients.append(current)
            case _:
                current.write(action, argument, payload)

    replica.regain_quorum()
    current.deliver()
    other.deliver()
    await _run_until(lambda: not any(map(_Client.has_unanswered_calls, clients)), "a call is never answered")
    current.close()
    other.close()
    await _run_until(lambda: len(asyncio.all_tasks()) == 1, "a task outlives its connection")
    assert [client.server.call_bytes for client in clients] == [0] * len(clients)
    assert (dispatcher.requests_in_flight, dispatcher.streams, dispatcher.open_batches) == (0, 0, {})
    assert scheduler.held_bytes == 0


async def _run_until(condition: Callable[[], bool], problem: str) -> None:
    for _ in range(_PASSES_MAX):
        await asyncio.sleep(0)
        if condition():
            return
    raise AssertionError(problem)
