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
    saw_half_close: bool = False  # the server has seen that the client ended its requests
    reset: bool = False


class ConnectionMachine(RuleBasedStateMachine):
    open_calls = Bundle("open_calls")
    half_closed_calls = Bundle("half_closed_calls")

    def __init__(self) -> None:
        super().__init__()
        self.pair = ClientServerPair()
        self.calls: dict[int, Call] = {}

    @rule(target=open_calls, data=MESSAGES, header_value=st.sampled_from(["", "a", "b"]), chunk_size=CHUNK_SIZES)
    def open_stream(self, data: bytes, header_value: str, chunk_size: int) -> int:
        stream_id = self.pair.call(headers=(*REQUEST_HEADERS, ("extra", header_value)), end=False)
        self.calls[stream_id] = Call()
        self._send(stream_id, data)
        self._exchange(chunk_size)
        return stream_id

    @rule(target=half_closed_calls, data=MESSAGES, chunk_size=CHUNK_SIZES)
    def call_unary(self, data: bytes, chunk_size: int) -> int:
        stream_id = self.pair.call(end=False)
        self.calls[stream_id] = Call()
        self._send(stream_id, data)
        self.pair.client.end_stream(stream_id)
        self.calls[stream_id].client_ended = True
        self._exchange(chunk_size)
        return stream_id

    @rule(stream_id=open_calls, data=MESSAGES, chunk_size=CHUNK_SIZES)
    def send_request(self, stream_id: int, data: bytes, chunk_size: int) -> None:
        if not self._is_closed(stream_id) and not self.calls[stream_id].client_ended:
            self._send(stream_id, data)
            self._exchange(chunk_size)

    @rule(target=half_closed_calls, stream_id=consumes(open_calls))
    def half_close(self, stream_id: int) -> int:
        if not self._is_closed(stream_id):
            self.pair.client.end_stream(stream_id)
            self.calls[stream_id].client_ended = True
            self._exchange()
        return stream_id

    @rule(stream_id=open_calls | half_closed_calls)
    def cancel(self, stream_id: int) -> None:
        if not self._is_closed(stream_id):
            self.pair.client.reset_stream(stream_id)
            self.calls[stream_id].reset = True
            self._exchange()

    @rule(stream_id=open_calls | half_closed_calls, data=MESSAGES)
    def send_response(self, stream_id: int, data: bytes) -> None:
        if not self.calls[stream_id].server_ended:
            self.pair.server.calls.send(stream_id, data)
            self.calls[stream_id].responses.append(data)

    @rule(stream_id=half_closed_calls, data=MESSAGES)
    def respond_unary(self, stream_id: int, data: bytes) -> None:
        if not self.calls[stream_id].server_ended and not self.calls[stream_id].responses:
            self.pair.server.calls.respond(stream_id, data)  # sends the message and ends the call
            self.calls[stream_id].responses.append(data)
            self.calls[stream_id].server_ended = True

    @rule(stream_id=open_calls | half_closed_calls, status=st.sampled_from([Code.OK, Code.NOT_FOUND]))
    def end(self, stream_id: int, status: Code) -> None:
        self.pair.server.calls.end(stream_id, status, "" if status is Code.OK else "why")
        self.calls[stream_id].server_ended = True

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
            assert stream_id in self.pair.ended  # the client has seen the end of the response
        assert self.pair.server.calls.streams == {}
        assert self.pair.server.unsent_response_bytes == 0

    def _send(self, stream_id: int, data: bytes) -> None:
        """Send a request message, waiting for flow control as needed."""
        wire = grpc_message(data)
        client = self.pair.client
        while wire:
            window = min(client.local_flow_control_window(stream_id), client.max_outbound_frame_size)
            client.send_data(stream_id, wire[:window])
            wire = wire[window:]
            if wire:
                self._exchange()
                if self._is_closed(stream_id):
                    return
        self.calls[stream_id].sent.append(data)

    def _is_closed(self, stream_id: int) -> bool:
        return self.calls[stream_id].reset or stream_id in self.pair.ended or stream_id in self.pair.reset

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
                    self.pair.server.calls.consume(stream_id, len(data))  # frees flow control window for the client
                case HalfClosed():
                    call.saw_half_close = True
                case Cancelled():
                    assert call.reset
                case Drained(stream_id):  # all queued responses of the call have been sent
                    assert stream_id in self.pair.server.calls.streams
        if any(isinstance(event, MessageReceived) for event in events):
            self._exchange()


TestConnection = pytest.mark.long(ConnectionMachine.TestCase)
TestConnection.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
