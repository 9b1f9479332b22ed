"""Stateful property test against the `h2` client: messages arrive exactly once and in order, in both directions."""

from dataclasses import dataclass, field

import pytest
from h2.settings import SettingCodes
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, rule
from kvproto.status import Code

from kvstore.net.http2 import CallStarted, Cancelled, Drained, HalfClosed, MessageReceived, UnaryCallReceived
from tests.net.http2.helpers import REQUEST_HEADERS, ClientServerPair, grpc_message

MESSAGES = st.binary(max_size=40) | st.integers(1, 60_000).map(bytes)
CHUNK_SIZES = st.integers(1, 100) | st.just(1 << 20)


@dataclass
class Call:
    """The model of one call: the requests that the client sent and the server received, and the responses."""

    sent: list[bytes] = field(default_factory=list)
    received: list[bytes] = field(default_factory=list)
    responses: list[bytes] = field(default_factory=list)
    client_ended: bool = False
    server_ended: bool = False
    saw_half_close: bool = False
    reset: bool = False


class ConnectionMachine(RuleBasedStateMachine):
    open_calls = Bundle("open_calls")
    half_closed_calls = Bundle("half_closed_calls")

    def __init__(self) -> None:
        super().__init__()
        self.pair = ClientServerPair()
        self.calls: dict[int, Call] = {}

    @rule(target=open_calls, data=MESSAGES, extra=st.sampled_from(["", "a", "b"]), chunk_size=CHUNK_SIZES)
    def open_stream(self, data: bytes, extra: str, chunk_size: int) -> int:
        call = self.pair.call(headers=(*REQUEST_HEADERS, ("extra", extra)), end=False)
        self.calls[call] = Call()
        self._send(call, data)
        self._exchange(chunk_size)
        return call

    @rule(target=half_closed_calls, data=MESSAGES, chunk_size=CHUNK_SIZES)
    def call_unary(self, data: bytes, chunk_size: int) -> int:
        call = self.pair.call(end=False)
        self.calls[call] = Call()
        self._send(call, data)
        self.pair.client.end_stream(call)
        self.calls[call].client_ended = True
        self._exchange(chunk_size)
        return call

    @rule(call=open_calls, data=MESSAGES, chunk_size=CHUNK_SIZES)
    def send_request(self, call: int, data: bytes, chunk_size: int) -> None:
        if not self._is_closed(call) and not self.calls[call].client_ended:
            self._send(call, data)
            self._exchange(chunk_size)

    @rule(target=half_closed_calls, call=consumes(open_calls))
    def half_close(self, call: int) -> int:
        if not self._is_closed(call):
            self.pair.client.end_stream(call)
            self.calls[call].client_ended = True
            self._exchange()
        return call

    @rule(call=open_calls | half_closed_calls)
    def cancel(self, call: int) -> None:
        if not self._is_closed(call):
            self.pair.client.reset_stream(call)
            self.calls[call].reset = True
            self._exchange()

    @rule(call=open_calls | half_closed_calls, data=MESSAGES)
    def send_response(self, call: int, data: bytes) -> None:
        if not self.calls[call].server_ended:
            self.pair.server.calls.send(call, data)
            self.calls[call].responses.append(data)

    @rule(call=half_closed_calls, data=MESSAGES)
    def respond_unary(self, call: int, data: bytes) -> None:
        if not self.calls[call].server_ended and not self.calls[call].responses:
            self.pair.server.calls.respond(call, data)
            self.calls[call].responses.append(data)
            self.calls[call].server_ended = True

    @rule(call=open_calls | half_closed_calls, status=st.sampled_from([Code.OK, Code.NOT_FOUND]))
    def end(self, call: int, status: Code) -> None:
        self.pair.server.calls.end(call, status, "" if status is Code.OK else "why")
        self.calls[call].server_ended = True

    @rule(window=st.sampled_from([0, 1, 5, 70_000]))
    def change_windows(self, window: int) -> None:
        self.pair.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
        self._exchange()

    @rule(chunk_size=CHUNK_SIZES)
    def exchange(self, chunk_size: int) -> None:
        self._exchange(chunk_size)

    @invariant()
    def connection_stays_open(self) -> None:
        assert not self.pair.server.closed

    def teardown(self) -> None:
        self.pair.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1 << 24})
        self._exchange()
        for stream_id, call in self.calls.items():
            self.pair.server.calls.end(stream_id)
            self._exchange()
            if call.reset:
                assert call.received == call.sent[: len(call.received)]
                continue
            assert call.received == call.sent[: len(call.received)] if call.server_ended else call.received == call.sent
            assert call.saw_half_close or call.server_ended or not call.client_ended
            assert self.pair.messages(stream_id) == call.responses
            assert stream_id in self.pair.ended
        assert self.pair.server.calls.streams == {}
        assert self.pair.server.unsent_response_bytes == 0

    def _send(self, call: int, data: bytes) -> None:
        """Send a request message, waiting for flow control as needed."""
        wire = grpc_message(data)
        client = self.pair.client
        while wire:
            window = min(client.local_flow_control_window(call), client.max_outbound_frame_size)
            client.send_data(call, wire[:window])
            wire = wire[window:]
            if wire:
                self._exchange()
                if self._is_closed(call):
                    return
        self.calls[call].sent.append(data)

    def _is_closed(self, call: int) -> bool:
        return self.calls[call].reset or call in self.pair.ended or call in self.pair.reset

    def _exchange(self, chunk_size: int = 1 << 20) -> None:
        self.pair.exchange(chunk_size=chunk_size)
        events, self.pair.events = self.pair.events, []
        for event in events:
            call = self.calls[event.stream_id]
            match event:
                case UnaryCallReceived(_, _, data):
                    assert not call.received
                    call.received.append(data)
                    call.saw_half_close = True
                case CallStarted():
                    assert not call.received
                case MessageReceived(stream_id, data):
                    call.received.append(data)
                    self.pair.server.calls.consume(stream_id, len(data))
                case HalfClosed():
                    call.saw_half_close = True
                case Cancelled():
                    assert call.reset
                case Drained(stream_id):
                    assert stream_id in self.pair.server.calls.streams
        if any(isinstance(event, MessageReceived) for event in events):
            self._exchange()


TestConnection = pytest.mark.slow(ConnectionMachine.TestCase)
TestConnection.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
