"""How a peer breaks HTTP/2, and how it is told (RFC 9113, section 7).

Only a peer's mistakes are exceptions here. Mistakes of the owner of a connection are assertions.

Frames on the wire (RFC 9113, sections 4 and 6): kinds, flags, and the nine bytes before each payload.

SETTINGS (RFC 9113, section 6.5): what we announce, and what a client's settings mean for a server.
"""

import enum
from struct import Struct
from typing import Final

__all__ = [
    "ACK",
    "CONTINUATION",
    "DATA",
    "END_HEADERS",
    "END_STREAM",
    "FRAME_BYTES_MAX",
    "FRAME_HEADER_BYTES",
    "GOAWAY",
    "HEADERS",
    "PADDED",
    "PING",
    "PREFACE",
    "PRIORITY_BYTES",
    "PRIORITY_FLAG",
    "RST_STREAM",
    "SETTINGS",
    "WINDOW_DEFAULT",
    "WINDOW_MAX",
    "WINDOW_UPDATE",
    "ErrorCode",
    "Http2ConnectionError",
    "Http2StreamError",
    "PeerSettings",
    "encode_settings",
    "frame",
    "strip_padding",
    "unpack_frame_header",
    "window_update",
]


class ErrorCode(enum.IntEnum):
    """The numbers of RST_STREAM and GOAWAY."""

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
    """What both sides know of the connection can no longer be trusted, or the peer abuses it: it ends with a GOAWAY."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class Http2StreamError(Exception):
    """One stream ends with a RST_STREAM; the others do not notice."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code = code


PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""What a client says first."""

DATA: Final = 0
HEADERS: Final = 1
RST_STREAM: Final = 3
SETTINGS: Final = 4
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20

FRAME_HEADER_BYTES: Final = 9
PRIORITY_BYTES: Final = 5
FRAME_BYTES_MAX: Final = 16384
"""The largest payload that is taken: the least that the protocol allows to announce."""

unpack_frame_header: Final = Struct(">HBBBL").unpack_from
"""(length >> 8, length & 255, kind, flags, stream id with a reserved bit in front) of the head at an offset."""


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """A whole frame; the caller keeps to the peer's largest payload."""
    return b"%b%c%c%b%b" % (len(payload).to_bytes(3, "big"), kind, flags, stream_id.to_bytes(4, "big"), payload)


def window_update(stream_id: int, increment: int) -> bytes:
    return frame(WINDOW_UPDATE, 0, stream_id, increment.to_bytes(4, "big"))


def strip_padding(flags: int, payload: bytes) -> bytes:
    """Of DATA or HEADERS. Raises ConnectionBroken."""
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - payload[0]]


WINDOW_DEFAULT: Final = 65535
WINDOW_MAX: Final = 2**31 - 1
_FRAME_BYTES_LIMIT: Final = 2**24 - 1

_ENABLE_PUSH: Final = 2
_MAX_CONCURRENT_STREAMS: Final = 3
_INITIAL_WINDOW_SIZE: Final = 4
_MAX_FRAME_SIZE: Final = 5
_MAX_HEADER_LIST_SIZE: Final = 6

_SETTING: Final = Struct(">HL")


def encode_settings(*, streams_max: int, stream_window: int, header_list_bytes_max: int) -> bytes:
    """The payload of our SETTINGS. What is not in it has the protocol's default."""
    settings = (
        (_MAX_CONCURRENT_STREAMS, streams_max),
        (_INITIAL_WINDOW_SIZE, stream_window),
        (_MAX_HEADER_LIST_SIZE, header_list_bytes_max),
    )
    return b"".join(_SETTING.pack(name, value) for name, value in settings)


class PeerSettings:
    """The client's, as far as they bind a server that pushes nothing and compresses no answer's headers."""

    __slots__ = ("frame_bytes_max", "stream_window")

    def __init__(self) -> None:
        self.stream_window = WINDOW_DEFAULT
        self.frame_bytes_max = FRAME_BYTES_MAX

    def update(self, payload: bytes) -> None:
        """Raises ConnectionBroken. Settings that nobody knows are ignored, as they must be."""
        if len(payload) % _SETTING.size:
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"SETTINGS of {len(payload)} bytes")
        for name, value in _SETTING.iter_unpack(payload):
            if name == _INITIAL_WINDOW_SIZE:
                if value > WINDOW_MAX:
                    raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"an initial window of {value} bytes")
                self.stream_window = value
            elif name == _MAX_FRAME_SIZE:
                if not FRAME_BYTES_MAX <= value <= _FRAME_BYTES_LIMIT:
                    raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"frames of at most {value} bytes")
                self.frame_bytes_max = value
            elif name == _ENABLE_PUSH and value > 1:
                raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"push enabled: {value}")
