"""Chooses the ranges to request when a scan reads a large range in pages.

Every Range response says how many keys the requested range holds, whatever the request's limit. To count them, etcd
visits each key. kvstore also visits each key when it reads at an old revision. If each request asked for all the
remaining keys, a scan would therefore take quadratic time.

`Pager` requests narrower ranges, called *windows*. It cannot know where the remaining keys lie, so it extrapolates from
the keys that it has read, as an exponential search does. For example, if the first page runs from `a` to `b`, the next
window ends eight times that distance further on, at `j`. A window that holds too many keys is narrowed again. An empty
window costs only one request.
"""

from dataclasses import dataclass
from typing import Any, Final

from kvclient.model.keys import NO_END, KeyRange
from kvclient.model.results import RangeResult

_GROWTH: Final = 8
"""Decides both when the pager narrows its requests, and how wide the narrower range is.

If a response counts more than `_GROWTH` pages of keys in the requested range, the pager tries to open a narrower
window. That window is `_GROWTH` times as wide as the distance from `_Window.first_key` to the last key that was read.
"""
_POSITION_BYTES: Final = 1024  # how many leading bytes of a key count when distances are measured


@dataclass(slots=True)
class _Window:
    """A part of the scanned range. The window starts at the pager's current position, and ends before `end`.

    Attributes:
        first_key: The key from which the pager measures how far it has read, in order to size a narrower window. It is
            None until the pager first tries to open a narrower window, and then becomes the first key of the current
            page. Whenever such a try gives no narrower window, it moves to the last key read.
    """

    end: bytes
    first_key: bytes | None = None


class Pager:
    """Divides a range into consecutive requests, without gaps, even if the keys change meanwhile."""

    def __init__(self, keys: KeyRange) -> None:
        self._start = keys.key
        self._windows = [_Window(keys.range_end)]  # a stack, in which each window lies within the previous window

    @property
    def next_range(self) -> KeyRange | None:
        """The range to request next, or None after the last page. The request may use any `limit`."""
        return KeyRange(self._start, self._windows[-1].end) if self._windows else None

    def advance(self, page: RangeResult[Any]) -> None:
        """Move past `page`, the response to `next_range`. If many pages remain, open a narrower window."""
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
            # The estimate gave no narrower window, so the remaining keys are closer together than the keys read so far.
            # Base the next estimate only on the keys that are read from here on.
            window.first_key = last_key


def _extrapolate(first_key: bytes, last_key: bytes) -> bytes:
    """Return the key that lies beyond `last_key` by `_GROWTH` times the distance from `first_key` to `last_key`.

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
