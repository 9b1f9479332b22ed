"""Random conversations with a client that somebody else wrote: all that either says arrives, once and in order."""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, rule
from kvproto.status import Code

from kvstore.net.http2 import CallReceived, CallStarted, Cancelled, Drained, HalfClosed, MessageReceived
from tests.net.http2.peer import HEADERS, Peer, message

MESSAGES = st.binary(max_size=40) | st.integers(1, 60_000).map(bytes)
PIECES = st.integers(1, 100) | st.just(1 << 20)


@dataclass
class Call:
    """What was said in it, and what was heard."""

    said: list[bytes] = field(default_factory=list)
    heard: list[bytes] = field(default_factory=list)
    answers: list[bytes] = field(default_factory=list)
    client_ended: bool = False
    server_ended: bool = False
    heard_end: bool = False
    reset: bool = False


class Conversation(RuleBasedStateMachine):
    open_calls = Bundle("open_calls")
    answerable = Bundle("answerable")

    def __init__(self) -> None:
        super().__init__()
        self.peer = Peer()
        self.calls: dict[int, Call] = {}

    @rule(target=open_calls, data=MESSAGES, extra=st.sampled_from(["", "a", "b"]), piece=PIECES)
    def begin(self, data: bytes, extra: str, piece: int) -> int:
        call = self.peer.call(headers=(*HEADERS, ("extra", extra)), end=False)
        self.calls[call] = Call()
        self._say(call, data)
        self._carry(piece)
        return call

    @rule(target=answerable, data=MESSAGES, piece=PIECES)
    def call_at_once(self, data: bytes, piece: int) -> int:
        call = self.peer.call(end=False)
        self.calls[call] = Call()
        self._say(call, data)
        self.peer.client.end_stream(call)
        self.calls[call].client_ended = True
        self._carry(piece)
        return call

    @rule(call=open_calls, data=MESSAGES, piece=PIECES)
    def say_more(self, call: int, data: bytes, piece: int) -> None:
        if not self._is_over(call) and not self.calls[call].client_ended:
            self._say(call, data)
            self._carry(piece)

    @rule(target=answerable, call=consumes(open_calls))
    def end_client_side(self, call: int) -> int:
        if not self._is_over(call):
            self.peer.client.end_stream(call)
            self.calls[call].client_ended = True
            self._carry()
        return call

    @rule(call=open_calls | answerable)
    def cancel(self, call: int) -> None:
        if not self._is_over(call):
            self.peer.client.reset_stream(call)
            self.calls[call].reset = True
            self._carry()

    @rule(call=open_calls | answerable, data=MESSAGES)
    def answer(self, call: int, data: bytes) -> None:
        if not self.calls[call].server_ended:
            self.peer.server.calls.send(call, data)
            self.calls[call].answers.append(data)

    @rule(call=answerable, data=MESSAGES)
    def answer_at_once(self, call: int, data: bytes) -> None:
        if not self.calls[call].server_ended and not self.calls[call].answers:
            self.peer.server.calls.respond(call, data)
            self.calls[call].answers.append(data)
            self.calls[call].server_ended = True

    @rule(call=open_calls | answerable, status=st.sampled_from([Code.OK, Code.NOT_FOUND]))
    def end(self, call: int, status: Code) -> None:
        self.peer.server.calls.end(call, status, "" if status is Code.OK else "why")
        self.calls[call].server_ended = True

    @rule(window=st.sampled_from([0, 1, 5, 70_000]))
    def change_windows(self, window: int) -> None:
        self.peer.client.update_settings({4: window})
        self._carry()

    @rule(piece=PIECES)
    def carry(self, piece: int) -> None:
        self._carry(piece)

    @invariant()
    def nothing_is_broken(self) -> None:
        assert not self.peer.server.closed

    def teardown(self) -> None:
        self.peer.client.update_settings({4: 1 << 24})
        self._carry()
        for number, call in self.calls.items():
            self.peer.server.calls.end(number)
            self._carry()
            if call.reset:
                assert call.heard == call.said[: len(call.heard)]
                continue
            assert call.heard == call.said[: len(call.heard)] if call.server_ended else call.heard == call.said
            assert call.heard_end or call.server_ended or not call.client_ended
            assert self.peer.messages(number) == call.answers
            assert number in self.peer.ended
        assert self.peer.server.calls.open == {}
        assert self.peer.server.queued_bytes == 0

    def _say(self, call: int, data: bytes) -> None:
        """As the windows allow: who works messages off opens them again."""
        wire = message(data)
        client = self.peer.client
        while wire:
            room = min(client.local_flow_control_window(call), client.max_outbound_frame_size)
            client.send_data(call, wire[:room])
            wire = wire[room:]
            if wire:
                self._carry()
                if self._is_over(call):
                    return
        self.calls[call].said.append(data)

    def _is_over(self, call: int) -> bool:
        return self.calls[call].reset or call in self.peer.ended or call in self.peer.reset

    def _carry(self, piece: int = 1 << 20) -> None:
        self.peer.exchange(piece=piece)
        events, self.peer.events = self.peer.events, []
        for event in events:
            call = self.calls[event.stream_id]
            match event:
                case CallReceived(_, _, data):
                    assert not call.heard
                    call.heard.append(data)
                    call.heard_end = True
                case CallStarted():
                    assert not call.heard
                case MessageReceived(number, data):
                    call.heard.append(data)
                    self.peer.server.calls.consume(number, len(data))
                case HalfClosed():
                    call.heard_end = True
                case Cancelled():
                    assert call.reset
                case Drained(number):
                    assert number in self.peer.server.calls.open
        if any(isinstance(event, MessageReceived) for event in events):
            self._carry()


TestConversations = pytest.mark.slow(Conversation.TestCase)
TestConversations.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
