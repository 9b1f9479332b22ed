"""The `h2` library, tuned for a gRPC client: many short streams, nearly all with the same headers.

HPACK (RFC 7541) compresses headers against a table of earlier ones. As long as that table does not change, the same
headers correspond to the same bytes, so the encoder and the decoder here cache their results until it does.
"""

import logging
from collections.abc import Iterable
from typing import Any, Final

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes, Settings
from hpack import Decoder, Encoder, HeaderTuple

STREAM_WINDOW_BYTES: Final = 2 << 20  # how far a server can get ahead of a slow reader
CONNECTION_WINDOW_BYTES: Final = 1 << 30
FRAME_BYTES_MAX: Final = 120 << 10  # h2 copies each frame repeatedly, and malloc maps fresh pages for larger copies

_CACHED_BLOCKS_MAX: Final = 64
_STREAM_IDS_PER_SWEEP: Final = 32

# hpack logs every header, tokens included. An application that turns on debug logging globally does not want that.
if logging.getLogger("hpack").level == logging.NOTSET:
    logging.getLogger("hpack").setLevel(logging.INFO)


class Http2(H2Connection):
    """The HTTP/2 state of a new connection, with the preface ready to send.

    The caller must respect the server's limit of concurrent streams.
    """

    MAX_CLOSED_STREAMS = 1024  # by default h2 spends megabytes on remembering finished streams

    def __init__(self) -> None:
        super().__init__(
            H2Configuration(  # header checks are slow, and gRPC needs none of them
                validate_outbound_headers=False,
                normalize_outbound_headers=False,
                validate_inbound_headers=False,
                normalize_inbound_headers=False,
            )
        )
        self.encoder, self.decoder = CachingEncoder(), CachingDecoder()
        self.local_settings = Settings(
            initial_values={
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
                SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES_MAX,
            }
        )
        self.max_inbound_frame_size = FRAME_BYTES_MAX
        self.initiate_connection()
        self.increment_flow_control_window(CONNECTION_WINDOW_BYTES)

    @property
    def open_outbound_streams(self) -> int:
        """Usually 0. h2 asks for every new stream, and counting visits all of them. It also frees the closed ones."""
        return super().open_outbound_streams if self.highest_outbound_stream_id % _STREAM_IDS_PER_SWEEP == 1 else 0


class CachingEncoder(Encoder):
    """An HPACK encoder that is fast for repeated headers."""

    def __init__(self) -> None:
        super().__init__()
        self._blocks: dict[object, bytes] = {}

    def encode(self, headers: Iterable[Any], huffman: bool = False) -> bytes:
        """Encode (name, value) pairs as a header block."""
        headers = tuple(headers)
        is_resized = self.header_table.resized  # the next block must announce that
        if is_resized or (block := self._blocks.get(headers)) is None:
            table = _table_state(self)
            block = self._blocks[headers] = super().encode(headers, huffman)
            if is_resized or table != _table_state(self) or len(self._blocks) > _CACHED_BLOCKS_MAX:
                self._blocks.clear()
        return block


class CachingDecoder(Decoder):
    """An HPACK decoder that is fast for repeated header blocks."""

    def __init__(self) -> None:
        super().__init__()
        self._headers: dict[object, Iterable[HeaderTuple]] = {}

    def decode(self, data: bytes, raw: bool = False) -> Iterable[HeaderTuple]:
        """Decode a header block, to bytes if `raw` and otherwise to strings."""
        if (headers := self._headers.get((data, raw))) is None:
            table = _table_state(self)
            headers = self._headers[data, raw] = super().decode(data, raw)
            if table != _table_state(self) or len(self._headers) > _CACHED_BLOCKS_MAX:
                self._headers.clear()
        return list(headers)


def _table_state(codec: Encoder | Decoder) -> object:
    return codec.header_table_size, tuple(codec.header_table.dynamic_entries)
