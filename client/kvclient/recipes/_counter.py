"""Helpers for `Client.incr`. A counter is a signed 64-bit integer, stored as decimal text.

kvstore increments a counter on the server, with the request that `increment_call` builds. etcd has no such request, so
the client then reads the key, applies `add`, and writes the result back.
"""

import re
from typing import Final

from kvproto.command_pb2 import Increment, IncrementResponse
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest

from kvclient._connection.calls import Call, new_lease_id
from kvclient.errors import Code, FailedPrecondition, OutOfRange

_INT64_RANGE: Final = range(-(2**63), 2**63)
_DECIMAL: Final = re.compile(rb"-?[0-9]{1,19}")


def increment_call(key: bytes, by: int, ttl_s: int) -> Call[tuple[int, bool]]:
    """Build a call that adds `by` to the counter `key`.

    The call returns the counter's value and an overflow flag. If the flag is true, the sum did not fit in 64 bits, and
    the counter was left unchanged.
    """
    if not isinstance(by, int) or isinstance(by, bool):
        raise TypeError(f"by must be an integer, not {by!r}")
    if by not in _INT64_RANGE:
        raise ValueError(f"by must fit in 64 bits, and {by} does not")

    def parse(response: IncrementResponse) -> tuple[int, bool]:
        (value,) = response.values
        return value, bool(response.overflowed)

    lease = LeaseGrantRequest(ID=new_lease_id(), TTL=ttl_s, ends_with_keys=True) if ttl_s else None
    request = Increment(key=key, deltas=[by], lease_if_missing=lease)
    # The method path is empty because there is no unary RPC: only the session stream carries this request.
    return Call("", request, IncrementResponse, parse, is_read=False)


def add(value: bytes | None, *, by: int, endpoint: str) -> bytes:
    """Return the counter `value` plus `by`. None counts as 0. The errors match those of a server-side increment."""
    if value is not None and not _is_counter(value):
        message = "the value is not a 64-bit decimal integer"
        raise FailedPrecondition(code=Code.FAILED_PRECONDITION, message=message, endpoint=endpoint)
    current = int(value or 0)
    if current + by not in _INT64_RANGE:
        raise overflow_error(current, by, endpoint=endpoint)
    return b"%d" % (current + by)


def _is_counter(value: bytes) -> bool:
    return _DECIMAL.fullmatch(value) is not None and int(value) in _INT64_RANGE


def overflow_error(value: int, by: int, *, endpoint: str) -> OutOfRange:
    """Return the error for an increment whose result does not fit in 64 bits."""
    message = f"the value is {value}, and adding {by} would overflow 64 bits"
    return OutOfRange(code=Code.OUT_OF_RANGE, message=message, endpoint=endpoint)
