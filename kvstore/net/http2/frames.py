"""The HTTP/2 wire format: frames, settings and error codes (RFC 9113, sections 4, 6 and 7)."""

import enum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes that a client sends."""

# Frame types
DATA: Final = 0
HEADERS: Final = 1
RST_STREAM: Final = 3
SETTINGS: Final = 4
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

# Frame flags. Their meaning depends on the frame type, so two flags can share a bit.
END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20

FRAME_HEADER_BYTES: Final = 9
PRIORITY_BYTES: Final = 5
FRAME_BYTES_MAX: Final = 16384
"""The largest payload that is accepted. It equals the default and minimum value of SETTINGS_MAX_FRAME_SIZE."""

unpack_frame_header: Final = Struct(">HBBBL").unpack_from
"""Returns (length >> 8, length & 255, type, flags, stream id including the reserved bit)."""

WINDOW_DEFAULT: Final = 65535  # bytes
WINDOW_MAX: Final = 2**31 - 1  # bytes
_FRAME_BYTES_LIMIT: Final = 2**24 - 1  # the highest legal value of SETTINGS_MAX_FRAME_SIZE

# Identifiers of settings
_ENABLE_PUSH: Final = 2
_MAX_CONCURRENT_STREAMS: Final = 3
_INITIAL_WINDOW_SIZE: Final = 4
_MAX_FRAME_SIZE: Final = 5
_MAX_HEADER_LIST_SIZE: Final = 6

# One entry of a SETTINGS frame: an identifier and a value.
_SETTING: Final = Struct(">HL")


class ErrorCode(enum.IntEnum):
    """The error codes of RST_STREAM and GOAWAY."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    SETTINGS_TIMEOUT = 0x4
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    CONNECT_ERROR = 0xA
    ENHANCE_YOUR_CALM = 0xB
    INADEQUATE_SECURITY = 0xC
    HTTP_1_1_REQUIRED = 0xD


class Http2ConnectionError(Exception):
    """A protocol violation or abuse that closes the connection with GOAWAY (RFC 9113, section 5.4.1)."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class Http2StreamError(Exception):
    """A protocol violation that closes one stream with RST_STREAM (RFC 9113, section 5.4.2)."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code = code


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Encode a frame. The caller must respect the receiver's maximum frame size."""
    return b"%b%c%c%b%b" % (len(payload).to_bytes(3, "big"), kind, flags, stream_id.to_bytes(4, "big"), payload)


def window_update(stream_id: int, increment: int) -> bytes:
    """Encode a WINDOW_UPDATE frame. Stream 0 means the connection."""
    return frame(WINDOW_UPDATE, 0, stream_id, increment.to_bytes(4, "big"))


def strip_padding(flags: int, payload: bytes) -> bytes:
    """Remove the padding from a DATA or HEADERS payload, or raise `Http2ConnectionError` if it is invalid."""
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - payload[0]]


def encode_settings(*, streams_max: int, stream_window: int, header_list_bytes_max: int) -> bytes:
    """Encode the payload of the server's SETTINGS frame."""
    settings = (
        (_MAX_CONCURRENT_STREAMS, streams_max),
        (_INITIAL_WINDOW_SIZE, stream_window),
        (_MAX_HEADER_LIST_SIZE, header_list_bytes_max),
    )
    return b"".join(encode_setting(name, value) for name, value in settings)


def encode_setting(identifier: int, value: int) -> bytes:
    """Encode one entry of a SETTINGS frame."""
    return _SETTING.pack(identifier, value)


class PeerSettings:
    """The other side's initial stream window and maximum frame size.

    The other side's remaining settings are not stored. For example, its settings for server push and for HPACK's
    dynamic table do not matter, because this implementation uses neither feature when it sends.
    """

    __slots__ = ("frame_bytes_max", "stream_window")

    def __init__(self) -> None:
        self.stream_window = WINDOW_DEFAULT
        self.frame_bytes_max = FRAME_BYTES_MAX

    def update(self, payload: bytes) -> None:
        """Apply a SETTINGS payload, ignoring unknown settings. Raise `Http2ConnectionError` if it is invalid."""
        if len(payload) % _SETTING.size:
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"SETTINGS has invalid length {len(payload)}")
        for name, value in _SETTING.iter_unpack(payload):
            if name == _INITIAL_WINDOW_SIZE:
                if value > WINDOW_MAX:
                    raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"invalid INITIAL_WINDOW_SIZE {value}")
                self.stream_window = value
            elif name == _MAX_FRAME_SIZE:
                if not FRAME_BYTES_MAX <= value <= _FRAME_BYTES_LIMIT:
                    raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"invalid MAX_FRAME_SIZE {value}")
                self.frame_bytes_max = value
            elif name == _ENABLE_PUSH and value > 1:
                raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"invalid ENABLE_PUSH {value}")
