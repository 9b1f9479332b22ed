"""A running hash by which replicas compare their states.

Each slot's digest covers the digest before it, the slot's number and every logical row that the slot brought forth, in
order. Replicas that applied the same slots have the same digest however they grouped the slots into transactions, and a
divergence shows in the first slot that has one. Hashed are integers and byte strings of our own choosing, each with a
tag and a length, never a serialized message or a file: those may differ between versions that agree (L8).

A release that hashes anything otherwise has another ``HASH_VERSION``. It begins the hash anew where it finds one of
another version, so in a rolling upgrade each replica has begun at a slot of its own. Two hashes can be compared only if
they have the same version and began at the same slot; every million slots all begin anew, and can again.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable, Sequence

from kvstore.state.work import BYTES_PER_UNIT, Work

__all__ = ["DIGEST_SIZE", "EMPTY_DIGEST", "HASH_VERSION", "RESTART_INTERVAL_SLOTS", "StateHash"]

HASH_VERSION = 1
RESTART_INTERVAL_SLOTS = 1_000_000
"""A multiple of how often replicas compare: what differs at the end of one hash is seen before the next begins."""

DIGEST_SIZE = 32
EMPTY_DIGEST = bytes(DIGEST_SIZE)

_ROW = struct.Struct("<BQQQQqQQ")  # tag, row, revision, create_revision, version, lease, length of key, of value
_PUTS = struct.Struct("<BQQQ")  # tag, first row, first revision, how many
_EVENT = struct.Struct("<BB")  # tag, number of fields
_INTEGER = struct.Struct("<BQ")
_BYTES = struct.Struct("<BQ")
_RESPONSES = struct.Struct("<BQQQ")  # tag, session, first sequence, how many
_SLOT = struct.Struct("<QQ")  # slot, length of what follows

_INTEGER_MODULUS = 2**64  # a negative one counts down from here

_ROW_TAG, _EVENT_TAG, _INTEGER_TAG, _BYTES_TAG, _RESPONSES_TAG, _PUTS_TAG = 1, 2, 3, 4, 5, 6

_BUFFER_BYTES_MAX = 4 << 20

_Row = tuple[int, int, bytes, bytes, int, int, int]
"""The arguments of ``StateHash.row``."""


class StateHash:
    """``digest`` is that of the slots from ``begun_at`` to the last one that ended; what came since waits for
    ``end_slot``."""

    def __init__(self, digest: bytes, *, start_slot: int) -> None:
        assert len(digest) == DIGEST_SIZE, f"a digest has {DIGEST_SIZE} bytes, not {len(digest)}"
        self.digest = digest
        self.start_slot = start_slot
        self._parts: list[bytes] = []
        # The digest starts with the length of a slot's effects, so they cannot be hashed as they occur. Once a slot has
        # filled the buffer, only the ids of its rows are kept, and ``end_slot`` reads those rows back.
        self._buffered_bytes = 0
        self._deferred: list[tuple[bytes, range]] = []  # row ids, each range with the effects that precede it
        self._deferred_bytes = 0

    def add_row(  # noqa: PLR0917 - the hottest call of all: keywords cost
        self, row: int, revision: int, key: bytes, value: bytes, create_revision: int, version: int, lease: int
    ) -> None:
        """One row of the revisions table; version 0 is a tombstone."""
        size = _ROW.size + len(key) + len(value)
        if self._buffered_bytes >= _BUFFER_BYTES_MAX:
            self._defer(row, size)
            return
        self._buffered_bytes += size
        self._parts += (
            _ROW.pack(_ROW_TAG, row, revision, create_revision, version, lease, len(key), len(value)),
            key,
            value,
        )

    def add_puts(  # noqa: PLR0917 - called for each run: keywords cost
        self,
        row: int,
        revision: int,
        keys: Sequence[bytes],
        values: Sequence[bytes],
        create_revisions: Sequence[int],
        versions: Sequence[int],
    ) -> None:
        """Neighbouring rows of neighbouring revisions, without leases; in columns."""
        count = len(keys)
        self._parts += (
            _PUTS.pack(_PUTS_TAG, row, revision, count),
            struct.pack(f"<{4 * count}Q", *create_revisions, *versions, *map(len, keys), *map(len, values)),
            *keys,
            *values,
        )

    def add_responses(self, session: int, sequence: int, count: int) -> None:
        """So many of a session's requests, from this one on, got their first answers."""
        self._parts.append(_RESPONSES.pack(_RESPONSES_TAG, session, sequence, count))

    def add_event(self, kind: str, *fields: int | bytes | str) -> None:
        """Anything else: a session opened, a member, a configuration."""
        self._parts.append(_EVENT.pack(_EVENT_TAG, len(fields) + 1))
        for field in (kind, *fields):
            if isinstance(field, int):
                self._parts.append(_INTEGER.pack(_INTEGER_TAG, field % _INTEGER_MODULUS))
            else:
                data = field.encode() if isinstance(field, str) else field
                self._parts += (_BYTES.pack(_BYTES_TAG, len(data)), data)

    def end_slot(self, slot: int, read_rows: Callable[[range], Iterable[list[_Row]]]) -> Work[None]:
        """Add the effects of `slot`, which may be none, to the digest.

        Args:
            slot: The slot whose commands have all been applied.
            read_rows: Returns the rows with the given ids, in pages.
        """
        effects = b"".join(self._parts)
        self._parts.clear()
        restarts = slot % RESTART_INTERVAL_SLOTS == 0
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
                yield len(page) // 4 + len(encoded) // BYTES_PER_UNIT
        hasher.update(effects)
        self.digest = hasher.digest()
        if restarts:
            self.start_slot = slot
        self._deferred.clear()
        self._buffered_bytes = self._deferred_bytes = 0

    def _defer(self, row: int, size: int) -> None:
        if self._parts or not self._deferred:
            preceding, first, self._parts = b"".join(self._parts), row, []
            size += len(preceding)
        else:
            preceding, ids = self._deferred.pop()
            first = ids.start
        self._deferred.append((preceding, range(first, row + 1)))
        self._deferred_bytes += size
