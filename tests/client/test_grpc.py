"""The client reassembles gRPC messages, each with its five-byte length prefix, from HTTP/2 DATA frames."""

from unittest.mock import Mock

from kvclient._grpc import Stream


def test_messages_may_be_split_anywhere():
    messages = [b"", b"a", bytes(range(256)), b"", b"abcdefg", b""]
    data = b"".join(len(message).to_bytes(5) + message for message in messages)
    for size in range(1, len(data) + 1):
        received = []
        stream = Stream(connection=Mock(), stream_id=1, metadata=(), is_repeatable=True, on_message=received.append)
        for start in range(0, len(data), size):
            stream.on_data(data[start : start + size], size)
        assert received == messages
