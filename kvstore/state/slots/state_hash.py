"""A running hash that replicas compare to detect divergence. It advances once per slot.

Each slot's digest covers the previous digest, the slot number and the slot's effects. The digest therefore does not
depend on how slots are grouped into SQLite transactions.

For a change of a key, the hash takes the checksum of the key's new row, so that the value need not be hashed a second
time. Other effects are hashed in a tagged encoding that this module defines. The protobuf library is not used for that,
because its output may differ between its versions.

The hash is XXH3, which is not cryptographic: malicious nodes are outside the fault model.
"""

import struct

from xxhash import xxh3_128, xxh3_128_digest

DIGEST_SIZE = 16  # bytes
EMPTY_DIGEST = bytes(DIGEST_SIZE)

_EVENT = struct.Struct("<BB")  # tag, number of fields
_INTEGER = struct.Struct("<BQ")  # tag, value
_BYTES = struct.Struct("<BQ")  # tag, length; the bytes follow
_RESPONSES = struct.Struct("<BQQQ")  # tag, session, first sequence, count

_INTEGER_MODULUS = 2**64  # negative integers are hashed in two's complement

_EVENT_TAG = 1
_INTEGER_TAG = 2
_BYTES_TAG = 3
_RESPONSES_TAG = 4
# The bytes that `add_event("time", time_ms)` hashes before the time itself: the header of an event with two fields, and
# then the first field, which is the string "time".
_TIME_EVENT = _EVENT.pack(_EVENT_TAG, 2) + _BYTES.pack(_BYTES_TAG, 4) + b"time"


class StateHash:
    """The running hash. `digest` covers all slots up to the last call of `end_slot`."""

    def __init__(self, digest: bytes) -> None:
        assert len(digest) == DIGEST_SIZE, f"a digest has {DIGEST_SIZE} bytes, not {len(digest)}"
        self.digest = digest
        self._effects = xxh3_128()  # the hash of the current slot's effects
        self.add_rows = self._effects.update
        """Add rows of the `revisions` table, given their concatenated record checksums."""

    def add_time(self, time_ms: int) -> None:
        """Add a batch's time, like `add_event("time", time_ms)` but much faster, because every batch needs it."""
        self._effects.update(_TIME_EVENT + _INTEGER.pack(_INTEGER_TAG, time_ms))

    def add_cached_responses(self, session: int, sequence: int, count: int) -> None:
        """Record that a retry session has cached `count` responses, numbered from `sequence`."""
        self._effects.update(_RESPONSES.pack(_RESPONSES_TAG, session, sequence, count))

    def add_event(self, kind: str, *fields: int | bytes | str) -> None:
        """Add any other change, such as a lease grant. `kind` is hashed too, so its wording must never change."""
        update = self._effects.update
        update(_EVENT.pack(_EVENT_TAG, len(fields) + 1))
        for field in (kind, *fields):
            if isinstance(field, int):
                update(_INTEGER.pack(_INTEGER_TAG, field % _INTEGER_MODULUS))
            else:
                data = field.encode() if isinstance(field, str) else field
                update(_BYTES.pack(_BYTES_TAG, len(data)) + data)

    def end_slot(self, slot: int) -> None:
        """Add the effects of `slot`, which may be none, to the digest."""
        self.digest = xxh3_128_digest(self.digest + self._effects.digest(), slot)
        self._effects.reset()
