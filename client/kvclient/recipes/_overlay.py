"""Takes snapshots of a mirror's entries without copying all of them after each change."""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from kvclient.model.results import KeyValue
from kvclient.recipes.informer import Entries

_COPIED_ENTRIES_MAX: Final = 1000  # copying this many entries takes microseconds, and a plain dict is faster to read


class _Overlay(Mapping[str, KeyValue]):
    """The entries of `base` with `changes` applied. A change to None is a deletion."""

    def __init__(self, base: dict[str, KeyValue], changes: dict[str, KeyValue | None], length: int) -> None:
        self._base = base
        self._changes = changes
        self._length = length

    def __getitem__(self, name: str) -> KeyValue:
        kv = self._changes[name] if name in self._changes else self._base[name]
        if kv is None:
            raise KeyError(name)
        return kv

    def __iter__(self) -> Iterator[str]:
        return (name for name, kv in (self._base | self._changes).items() if kv is not None)

    def __len__(self) -> int:
        return self._length


class SnapshotEntries(Entries[bytes]):
    """`Entries` whose snapshots share one copy of `good`, and each hold only the changes since that copy was made."""

    def __init__(self, prefix: bytes, parse: Callable[[KeyValue], KeyValue | None]) -> None:
        super().__init__(prefix, parse)
        self._base: dict[str, KeyValue] = {}
        self._changes: dict[str, KeyValue | None] = {}

    def update(self, name: str, kv: KeyValue | None) -> None:
        """Apply a put, or a deletion if `kv` is None."""
        super().update(name, kv)
        self._changes[name] = self.good.get(name)

    def snapshot(self) -> Mapping[str, KeyValue]:
        """Return the contents of `good` as a mapping that never changes."""
        # Each snapshot copies the changes. After n changes, those copies have cost about n * n / 2 entries in all. Once
        # that is as much as a full copy costs, make a full copy.
        length = len(self.good)
        if self._changes and (length <= _COPIED_ENTRIES_MAX or len(self._changes) ** 2 > 2 * length):
            self._base = self.good.copy()
            self._changes = {}
        return _Overlay(self._base, self._changes.copy(), length) if self._changes else self._base
