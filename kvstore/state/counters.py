"""Counters: keys whose value is a signed 64-bit integer in decimal text, which the state machine adds to."""

import re
from typing import Final

from kvproto.command_pb2 import Increment, IncrementResponse

from kvstore.state.errors import KeyNotProvided, NotAnInteger, RequestRejected, TooManyOperations
from kvstore.state.mvcc.keyspace import Keyspace

_DELTAS_MAX: Final = 512
_KEY_BYTES_MAX: Final = 1 << 19  # for all rows of a command with several deltas, since each row repeats the key
_VALUES: Final = range(-(2**63), 2**63)
_DECIMAL: Final = re.compile(rb"-?[0-9]{1,19}")
_DECIMAL_BYTES_MAX: Final = 20


def check_increment(request: Increment) -> None:
    """Check that the key is set and that the command writes a bounded amount."""
    if not request.key:
        raise KeyNotProvided
    count = len(request.deltas)
    if count > _DELTAS_MAX or (count > 1 and count * len(request.key) > _KEY_BYTES_MAX):
        raise TooManyOperations


def cut_increment(request: Increment, text: bytes, revisions: int) -> None:
    """Drop the deltas that follow the first `revisions` writes to a counter whose value is `text`, empty if missing.

    A delta that overflows writes nothing. A request that would be rejected is left so that it still is.
    """
    try:
        check_increment(request)
    except RequestRejected:
        return
    value = int(text) if _DECIMAL.fullmatch(text) else 0
    for index, delta in enumerate(request.deltas):
        if not revisions:
            del request.deltas[index:]
            return
        if value + delta in _VALUES:
            value, revisions = value + delta, revisions - 1


def execute_increment(keyspace: Keyspace, request: Increment) -> IncrementResponse:
    """Apply an increment, or raise `RequestRejected` without writing."""
    check_increment(request)
    key, value, lease = request.key, 0, 0
    if (header := keyspace.live_header(key)) is not None:
        text = keyspace.value(header) if header.value_length <= _DECIMAL_BYTES_MAX else b""
        if not _DECIMAL.fullmatch(text) or int(text) not in _VALUES:
            raise NotAnInteger
        value, lease = int(text), header.lease
    response, texts = IncrementResponse(), []
    for index, delta in enumerate(request.deltas):
        if value + delta in _VALUES:
            value += delta
            texts.append(b"%d" % value)
        else:
            response.overflowed.append(index)
        response.values.append(value)
    if texts:
        keyspace.put_batch([key] * len(texts), texts, [lease] * len(texts))
    response.header.revision = keyspace.revision
    return response
