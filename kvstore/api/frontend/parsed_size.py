"""Estimates how much memory a request will take once it is parsed and validated, from the items in its encoding.

Protobuf does not report its allocations, and a parsed request can be far larger than its encoding: two encoded bytes
can become an object of 150 bytes. The estimate leaves out the contents of keys and values, which the caller counts from
the request's size.
"""

from typing import Any, Final

from kvstore.api.frontend.item_count import count_items
from kvstore.state.errors import TooManyOperations
from kvstore.state.limits.state_limits import TXN_TOTAL_OPERATIONS_MAX

PARSED_PER_BYTE_MAX: Final = 100
"""The most bytes of memory that one encoded byte takes after parsing."""

# Counting takes several microseconds, which would slow down a single put. So a short request is not counted, but is
# charged at most `_SHORT_PARSED_BYTES`. That covers about 40 compares or operations. A short request can be crafted to
# have more, and `MemoryGauge` then finds that memory by measuring the process.
_SHORT_BYTES_MAX: Final = 512
_SHORT_PARSED_BYTES: Final = 16 << 10

# The sizes were measured by the growth of a process. They include the item's place in its list. A list doubles as it
# grows and keeps its smaller copies, so each place can take four times its own size.
_MESSAGE_BYTES: Final = 160
_STRING_BYTES: Final = 72  # an element of a list of strings, without its contents
_NUMBER_BYTES: Final = 32  # an element of a list of numbers
# Validation wraps each message of a transaction in a Python object (`ParsedTxn`), which lives until the call ends.
_WRAPPER_BYTES: Final = 160


def estimate_parsed_bytes(descriptor: Any, data: bytes, items_max: int) -> int:
    """Return about how many bytes the objects of the encoded message `data` will take.

    Raises:
        TooManyOperations: If the message has more than about `items_max` items.
        DecodeError: If `data` is malformed.
    """
    # No ordinary request takes more than `items_max` items of two bytes each. A crafted request can, and `MemoryGauge`
    # then finds that memory by measuring the process. Without this cap, one request could be charged for all the
    # memory, and would wait forever for the memory of its own response.
    size_of_items_max = 2 * items_max
    bytes_max = PARSED_PER_BYTE_MAX * min(len(data), size_of_items_max)
    if len(data) <= _SHORT_BYTES_MAX:
        return min(_SHORT_PARSED_BYTES, bytes_max)
    count = count_items(descriptor, data, items_max)
    if count is not None:
        messages, strings, numbers = count
        parsed_bytes = messages * _MESSAGE_BYTES + strings * _STRING_BYTES + numbers * _NUMBER_BYTES
        # A session's batch can have more items than a transaction, but it is validated a part at a time.
        wrappers = min(messages, TXN_TOTAL_OPERATIONS_MAX)
        return min(parsed_bytes, bytes_max) + wrappers * _WRAPPER_BYTES
    if len(data) > size_of_items_max:
        raise TooManyOperations
    # The request is too short to have too many items. Validation refuses it if it is nested too deeply.
    return bytes_max
