"""A running hash that replicas compare to detect divergence. It advances once per slot.

Each slot's digest covers the previous digest, the slot number and the slot's effects in order, so it does not depend on
how slots are grouped into SQLite transactions. Effects are hashed in a tagged encoding defined here, never as protobuf
or file bytes, which may differ between compatible releases.

Any change to the hashed bytes needs a new `HASH_VERSION`. A replica that finds another version on disk restarts the
hash, so after a rolling upgrade each replica has its own start slot. Hashes are comparable only if version and start
slot are equal. All replicas restart the hash every `HASH_RESTART_INTERVAL_SLOTS`, which makes them comparable again.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, repeat

from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable

HASH_VERSION = 1
HASH_RESTART_INTERVAL_SLOTS = 1_000_000
"""A multiple of the interval at which replicas compare hashes, so they see a divergence before the hash restarts."""

DIGEST_SIZE = 32  # bytes
EMPTY_DIGEST = bytes(DIGEST_SIZE)

_ROW = struct.Struct("<BQQQQqQQ")  # tag, row, revision, create_revision, version, lease, length of key, of value
_PUTS = struct.Struct("<BQQQ")  # tag, first row, first revision, count
_EVENT = struct.Struct("<BB")  # tag, number of fields
_INTEGER = struct.Struct("<BQ")
_BYTES = struct.Struct("<BQ")
_RESPONSES = struct.Struct("<BQQQ")  # tag, session, first sequence, count
_SLOT = struct.Struct("<QQ")  # slot, length of its effects

_INTEGER_MODULUS = 2**64  # negative integers are hashed in two's complement

_ROW_TAG, _EVENT_TAG, _INTEGER_TAG, _BYTES_TAG, _RESPONSES_TAG, _PUTS_TAG = 1, 2, 3, 4, 5, 6

_BUFFER_BYTES_MAX = 4 << 20

_Row = tuple[int, int, bytes, bytes, int, int, int]
"""The arguments of `StateHash.add_row`."""


class StateHash:
    """The running hash. `digest` covers the slots from `start_slot` up to the last call of `end_slot`."""

    def __init__(self, digest: bytes, *, start_slot: int) -> None:
        assert len(digest) == DIGEST_SIZE, f"a digest has {DIGEST_SIZE} bytes, not {len(digest)}"
        self.digest = digest
        self.start_slot = start_slot
        self._parts: list[bytes] = []
        # The total length of a slot's effects is hashed first, so the effects are buffered until the slot ends. Once
        # the buffer is full, only the ids of further rows are kept, and `end_slot` reads those rows from the database.
        self._buffered_bytes = 0
        self._deferred: list[tuple[bytes, range]] = []  # row ids, each range with the effects that precede it
        self._deferred_bytes = 0

    def add_row(  # noqa: PLR0917 - hot path; keyword arguments are slower
        self, row: int, revision: int, key: bytes, value: bytes, create_revision: int, version: int, lease: int
    ) -> None:
        """Add one row of the `revisions` table, which holds each version of each key. `row` is its id."""
        size = _ROW.size + len(key) + len(value)
        if self._buffered_bytes >= _BUFFER_BYTES_MAX:
            self._defer(range(row, row + 1), size)
            return
        self._buffered_bytes += size
        header = _ROW.pack(_ROW_TAG, row, revision, create_revision, version, lease, len(key), len(value))
        self._parts += (header, key, value)

    def add_rows(self, keys: Sequence[bytes], values: Sequence[bytes], fields: Sequence[Sequence[int]]) -> None:
        """Add consecutive rows. `fields` has five columns: id, revision, create revision, version, lease."""
        size = len(keys) * _ROW.size + sum(map(len, keys)) + sum(map(len, values))
        if self._buffered_bytes >= _BUFFER_BYTES_MAX:
            self._defer(range(fields[0][0], fields[0][-1] + 1), size)
            return
        self._buffered_bytes += size
        headers = map(_ROW.pack, repeat(_ROW_TAG), *fields, map(len, keys), map(len, values))
        self._parts.append(b"".join(chain.from_iterable(zip(headers, keys, values, strict=True))))

    def add_puts(  # noqa: PLR0917 - hot path; keyword arguments are slower
        self,
        row: int,
        revision: int,
        keys: Sequence[bytes],
        values: Sequence[bytes],
        create_revisions: Sequence[int],
        versions: Sequence[int],
    ) -> None:
        """Add several puts, whose rows and revisions are consecutive from `row` and `revision`."""
        count = len(keys)
        self._parts += (
            _PUTS.pack(_PUTS_TAG, row, revision, count),
            struct.pack(f"<{4 * count}Q", *create_revisions, *versions, *map(len, keys), *map(len, values)),
            *keys,
            *values,
        )

    def add_leases(self, leases: Sequence[int]) -> None:
        """Add the lease ids of the puts in the next call of `add_puts`."""
        self.add_event("leases attached", struct.pack(f"<{len(leases)}q", *leases))

    def add_cached_responses(self, session: int, sequence: int, count: int) -> None:
        """Record that `count` responses were cached to answer retries.

        `session` identifies the client, and `sequence` is the number that the client gave the first of the requests.
        """
        self._parts.append(_RESPONSES.pack(_RESPONSES_TAG, session, sequence, count))

    def add_event(self, kind: str, *fields: int | bytes | str) -> None:
        """Add any other change, such as a lease grant. `kind` is hashed too, so its wording must never change."""
        self._parts.append(_EVENT.pack(_EVENT_TAG, len(fields) + 1))
        for field in (kind, *fields):
            if isinstance(field, int):
                self._parts.append(_INTEGER.pack(_INTEGER_TAG, field % _INTEGER_MODULUS))
            else:
                data = field.encode() if isinstance(field, str) else field
                self._parts += (_BYTES.pack(_BYTES_TAG, len(data)), data)

    def end_slot(self, slot: int, read_rows: Callable[[range], Iterable[list[_Row]]]) -> Resumable[None]:
        """Add the effects of `slot`, which may be none, to the digest.

        Args:
            slot: The slot whose commands have all been applied.
            read_rows: Returns the rows with the given ids, in pages.

        Yields:
            The units of work spent on each page, so that the caller can pause a long computation. Every four rows cost
            one unit, and so do every `BYTES_PER_WORK_UNIT` bytes.
        """
        effects = b"".join(self._parts)
        self._parts.clear()
        restarts = slot % HASH_RESTART_INTERVAL_SLOTS == 0
        hasher = hashlib.blake2b(EMPTY_DIGEST if restarts else self.digest, digest_size=DIGEST_SIZE)
        hasher.update(_SLOT.pack(slot, self._deferred_bytes + len(effects)))
        for preceding, ids in self._deferred:
            hasher.update(preceding)
            for page in read_rows(ids):
                encoded = b"".join(
                    _ROW.pack(_ROW_TAG, row, revision, created, version, lease, len(key), len(value)) + key + value
                    for row, revision, key, value, created, version, lease in page
                )
                hasher.update(encoded)
                yield len(page) // 4 + len(encoded) // BYTES_PER_WORK_UNIT
        hasher.update(effects)
        self.digest = hasher.digest()
        if restarts:
            self.start_slot = slot
        self._deferred.clear()
        self._buffered_bytes = self._deferred_bytes = 0

    def _defer(self, rows: range, size: int) -> None:
        if self._parts or not self._deferred:
            preceding, first, self._parts = b"".join(self._parts), rows.start, []
            size += len(preceding)
        else:
            preceding, ids = self._deferred.pop()
            first = ids.start
        self._deferred.append((preceding, range(first, rows.stop)))
        self._deferred_bytes += size
