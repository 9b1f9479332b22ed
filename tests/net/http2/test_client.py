"""`ClientCall` against the h2 library. tests/peers/transport/test_link.py also runs it against grpcio's server."""

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived
from hypothesis import given
from hypothesis import strategies as st

from kvstore.net.http2.client import ClientCall
from kvstore.net.http2.frames import frame
from tests.net.http2.helpers import grpc_message


def test_flow_control_in_both_directions_and_status():
    call, server = ClientCall("/a/b", authority="h:1", scheme="http"), H2Connection(H2Configuration(client_side=False))
    server.initiate_connection()
    server.receive_data(call.take_output())
    server.send_headers(1, [(":status", "200")])
    request, received, responses = bytes(range(256)) * 1000, b"", []
    call.send(request)
    assert not call.can_send
    for _ in range(20):
        for event in server.receive_data(call.take_output()):  # h2 raises if either side exceeds a window
            if isinstance(event, DataReceived):
                received += event.data
                server.acknowledge_received_data(len(event.data), 1)
        server.send_data(1, grpc_message(bytes(10_000)), pad_length=7)
        output = server.data_to_send()
        responses += call.receive(output[:5]) + call.receive(output[5:])
    assert (received, responses, call.can_send) == (grpc_message(request), [bytes(10_000)] * 20, True)

    server.send_headers(1, [("grpc-status", "10"), ("grpc-message", "a%20b")], end_stream=True)
    call.receive(server.data_to_send())
    assert (call.end_reason, call.can_send) == ("ABORTED a b", False)


FRAMES = st.builds(
    frame,
    kind=st.integers(0, 10),
    flags=st.integers(0, 255),
    stream_id=st.integers(0, 2),
    payload=st.binary(max_size=20),
)


@pytest.mark.slow
@given(st.lists(FRAMES))
def test_arbitrary_frames_raise_nothing(frames):
    call = ClientCall("/a/b", authority="h:1", scheme="http")
    call.send(bytes(70_000))  # more than the initial flow-control window
    for data in frames:
        call.receive(data)
