"""Plans and commits a copy or a move of keys, for `Client.copy` and `Client.move`."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import partial

from kvclient.api.plan import KeyReader, Pairs, Planner, require_permanent
from kvclient.errors import Code, NothingToCopy
from kvclient.model.changes import Difference, Plan
from kvclient.model.keys import key_or_prefix, prefix_range, to_printable
from kvclient.model.results import KeyValue


@dataclass(frozen=True, slots=True)
class Copy:
    """What to copy where.

    Attributes:
        source: A key or, with `is_folder`, a prefix, without the reader's namespace. The same goes for `destination`.
        deletes_source: Whether this is a move.
        excluded: Keys and subfolders to leave out, by their names within `source`.
        is_literal: Whether one name may end in a slash although the other does not.
    """

    source: bytes
    destination: bytes
    is_folder: bool
    deletes_source: bool
    excluded: Collection[bytes]
    is_literal: bool

    async def run(self, reader: KeyReader, *, unchanged_since: int | None, dry_run: bool, atomic: bool) -> Plan:
        """Make the change, with the options and the errors of `Client.copy`."""
        scope = key_or_prefix(reader.namespace + self.source, prefix=self.is_folder)
        self._check_names(atomic=atomic)
        planner = Planner(
            reader,
            partial(self._compare, reader),
            scope,
            often_empty=prefix_range(reader.namespace + self.destination) if self.is_folder else None,
        )
        return await planner.run(unchanged_since, dry_run=dry_run, atomic=atomic)

    def _check_names(self, *, atomic: bool) -> None:
        if not self.source or not self.destination or not all(self.excluded):
            raise ValueError("the source, the destination and the excluded names cannot be empty")
        if self.source == self.destination:
            raise ValueError(f"the source and the destination are both '{to_printable(self.source)}'")
        if self.source.endswith(b"/") != self.destination.endswith(b"/") and not self.is_literal:
            raise ValueError(
                f"only one of '{to_printable(self.source)}' and '{to_printable(self.destination)}' ends in a slash; "
                "name two folders or two keys, or pass literal=True to take the names as they are"
            )
        if self.excluded and not self.is_folder:
            raise ValueError("names can be excluded only from a prefix; pass prefix=True")
        # After a failure midway, nobody could tell the keys that were already copied from the keys that are left.
        is_nested = self.source.startswith(self.destination) or self.destination.startswith(self.source)
        if self.is_folder and is_nested and not atomic:
            raise ValueError(
                "--in-steps (in Python, atomic=False) cannot be used if one folder contains the other; "
                "go through a third folder"
            )

    async def _compare(self, reader: KeyReader, revision: int) -> Pairs:
        """Yield each key of the source and each key to be written, with its entry before and after the change.

        All values come from `revision`, so the source and the destination may contain each other.
        """
        keys = key_or_prefix(reader.namespace + self.source, prefix=self.is_folder)
        sources = [kv async for kv in reader.scan(keys, revision)]
        shown = to_printable(self.source)
        if not sources:
            error = _nothing(reader, f"no key begins with '{shown}'" if self.is_folder else f"key not found: {shown}")
            if not self.is_folder:
                error.add_note("For a folder, pass prefix=True.")
            raise error
        await self._check_excluded(reader, sources, revision)

        stored = {kv.key: kv for kv in sources}
        wanted: dict[bytes, KeyValue | None] = {}
        copies = {}
        for kv in sources:
            name = kv.key.removeprefix(self.source)
            if any(_matches(name, pattern) for pattern in self.excluded):
                wanted[kv.key] = kv
            elif kv.lease:
                wanted[kv.key] = None  # the planner leaves a key with a lease alone, and reports it
            else:
                wanted[kv.key] = None if self.deletes_source else kv
                copies[self.destination + name] = replace(kv, key=self.destination + name)
        if not copies:
            reason = "a key with a TTL or a lease is left alone"
            reason += ", and all others are excluded" if self.excluded else ""
            raise _nothing(reader, f"'{shown}' has nothing to copy: {reason}")

        async for kv in reader.get_each([reader.namespace + key for key in copies], revision):
            require_permanent(reader, kv)
            stored[kv.key] = kv
        wanted |= copies
        for key in sorted(wanted):
            yield Difference(key, stored.get(key), wanted[key])

    async def _check_excluded(self, reader: KeyReader, sources: list[KeyValue], revision: int) -> None:
        """Refuse a name that neither folder has. After a typo, the very key that must stay would be copied."""
        for pattern in self.excluded:
            if any(_matches(kv.key.removeprefix(self.source), pattern) for kv in sources):
                continue
            start = reader.namespace + self.destination + pattern.removesuffix(b"*")
            candidates = reader.scan(prefix_range(start), revision)
            if not [kv async for kv in candidates if _matches(kv.key.removeprefix(self.destination), pattern)]:
                raise _nothing(
                    reader,
                    f"an excluded name matches no key, because neither '{to_printable(self.source + pattern)}' nor "
                    f"'{to_printable(self.destination + pattern)}' exists; give a name relative to the source",
                )


def _nothing(reader: KeyReader, message: str) -> NothingToCopy:
    return NothingToCopy(code=Code.NOT_FOUND, message=message, endpoint=reader.endpoint)


def _matches(name: bytes, pattern: bytes) -> bool:
    """Return whether `pattern` is the key `name`, a folder that holds it, or its beginning followed by a star."""
    if pattern.endswith((b"/", b"*")):
        return name.startswith(pattern.removesuffix(b"*"))
    return name == pattern or name.startswith(pattern + b"/")
