"""Choice of the ranges to request when a large range is read in pages.

Every Range response says how many keys the requested range holds, whatever its limit, and etcd visits each key to count
it. So does kvstore at an old revision. Asking for "the rest" again and again therefore takes quadratic time.

`Pager` asks for narrower ranges. It cannot know where the keys lie, so it extrapolates from those that it has read, as
an exponential search does. A guess that holds too many keys is narrowed again, and an empty one costs one request.
"""

from dataclasses import dataclass
from typing import Any, Final

from kvclient.model.keys import NO_END, KeyRange
from kvclient.model.results import RangeResult

_GROWTH: Final = 8
"""A range of more pages than this is narrowed. The new range is this many times as wide as the part already read."""
_POSITION_BYTES: Final = 1024


@dataclass(slots=True)
class _Window:
    """A part of the range. The width that has been read is measured from `first_key`."""

    end: bytes
    first_key: bytes | None = None


class Pager:
    """Divides a range into consecutive requests, without gaps, even if the keys change meanwhile."""

    def __init__(self, keys: KeyRange) -> None:
        self._start = keys.key
        self._windows = [_Window(keys.range_end)]  # each lies within the one before it

    @property
    def next_range(self) -> KeyRange | None:
        """The range to request next, with any limit, or None after the last page."""
        return KeyRange(self._start, self._windows[-1].end) if self._windows else None

    def advance(self, page: RangeResult[Any]) -> None:
        """Move past the response to `next_range`."""
        if not page.more:
            self._start = self._windows.pop().end
            return

        window = self._windows[-1]
        last_key = page.kvs[-1].key
        self._start = last_key + b"\0"
        if page.count <= _GROWTH * len(page.kvs):
            return

        window.first_key = window.first_key or page.kvs[0].key
        end = _extrapolate(window.first_key, last_key)
        is_narrower = window.end == NO_END or end < window.end
        if self._start < end and is_narrower:
            self._windows.append(_Window(end))
        else:
            window.first_key = last_key  # the remaining keys lie closer together than those before them


def _extrapolate(first_key: bytes, last_key: bytes) -> bytes:
    """Go beyond `last_key` by `_GROWTH` times the distance between the two keys, and return the key at that position.

    Return `last_key` if that position is past the end of the key space.
    """
    distance = _position(last_key) - _position(first_key)
    end = _position(last_key) + _GROWTH * distance
    try:
        return end.to_bytes(_POSITION_BYTES).rstrip(b"\0")
    except OverflowError:
        return last_key


def _position(key: bytes) -> int:
    """Interpret the first bytes of a key as a big-endian number, so that positions sort as keys do."""
    padded = key[:_POSITION_BYTES].ljust(_POSITION_BYTES, b"\0")
    return int.from_bytes(padded)
