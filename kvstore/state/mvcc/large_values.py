"""The keys that have large values, so that a node can tell how much an operation may read before proposing it."""

from typing import Final

from sortedcontainers import SortedList

from kvstore.state.intervals import Interval

LARGE_VALUE_BYTES: Final = 4096


class LargeValues:
    """The keys whose value has at least `LARGE_VALUE_BYTES`, sorted, in one list for each power of two."""

    def __init__(self) -> None:
        self._keys: dict[int, SortedList[bytes]] = {}  # by the bit length of the value's length; no list is empty

    def update(self, key: bytes, old_length: int, new_length: int) -> None:
        """Record that the length of a key's value has changed. An absent key has the length 0."""
        old_bits, new_bits = old_length.bit_length(), new_length.bit_length()
        if old_bits == new_bits:
            return
        if old_length >= LARGE_VALUE_BYTES:
            self._keys[old_bits].remove(key)
            if not self._keys[old_bits]:
                del self._keys[old_bits]
        if new_length >= LARGE_VALUE_BYTES:
            if new_bits not in self._keys:
                self._keys[new_bits] = SortedList()
            self._keys[new_bits].add(key)

    def length_bound(self, keys: Interval) -> int:
        """Return the next power of two above the length of the largest value in an interval, or 0 if none is large."""
        for bits in sorted(self._keys, reverse=True):
            if any(self._keys[bits].irange(keys.start, keys.end, inclusive=(True, False))):
                return 1 << bits
        return 0

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LargeValues) and self._keys == other._keys

    __hash__ = None  # type: ignore[assignment]
