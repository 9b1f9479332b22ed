"""Finds deleted keys and locks for the web console. Both scans read only the key index, and no row of the database.

A scan pauses between pages of the index, so it may or may not see a change that is applied meanwhile.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.state import work_units
from kvstore.state.auth.permissions import KeySet
from kvstore.state.mvcc.history_table import unpack_columns
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.resumable import Resumable
from kvstore.state.transactions.intervals import Interval

_PAGE_KEYS: Final = 512
# A reader or a permit keeps its description in a second key, which ends in the lease id like a contender's key. See
# kvcommon/lock_keys.py.
_DESCRIPTION_PREFIX: Final = re.compile(rb"/[0-9a-f]{8,16}/(reader|one-of-[0-9]+)/\Z")


class Deletion(NamedTuple):
    """A key that does not exist, and the revision that deleted it."""

    key: bytes
    revision: int


def find_deletions(
    keyspace: Keyspace, spans: Iterable[Interval], start: Deletion | None, count: int
) -> Resumable[list[Deletion]]:
    """Return the first `count` deletions from `start` on: the latest first, and in key order within a revision."""
    # The index also has the deletions of an unfinished transaction, and those that await garbage collection.
    revisions = range(keyspace.compacted_revision, keyspace.revision + 1)

    def is_wanted(deletion: Deletion) -> bool:
        return deletion.revision in revisions and (start is None or _rank(deletion) >= _rank(start))

    found: list[Deletion] = []
    for span in spans:
        rest = span
        while keys := keyspace.index.deleted_page(rest, _PAGE_KEYS):
            page = map(Deletion, keys, unpack_columns(keyspace.index.headers(keys)).revisions)
            found += (deletion for deletion in page if is_wanted(deletion))
            found = sorted(found, key=_rank)[:count]
            rest = Interval(keys[-1] + b"\0", span.end)
            yield work_units.sort_page(len(keys))
        yield work_units.LOOKUP
    return found


def _rank(deletion: Deletion) -> tuple[int, bytes]:
    return -deletion.revision, deletion.key


def find_locks(keyspace: Keyspace, keys: KeySet, start: bytes, count: int) -> Resumable[list[bytes]]:
    """Return the first `count` prefixes `NAME/`, from `start` on, of the locks that have a contender among `keys`.

    A contender's key is `NAME/<lease id in hexadecimal>`, and is attached to that lease.
    """
    found: list[bytes] = []
    for page, leases in _pages_with_leases(keyspace, keys):
        for key, lease_id in zip(page, leases, strict=True):
            if lease_id and key.endswith(b"/%x" % lease_id):
                prefix = key[: key.rindex(b"/") + 1]
                if prefix >= start and not _DESCRIPTION_PREFIX.search(prefix):
                    found.append(prefix)
        found = sorted(set(found))[:count]
        yield work_units.LOOKUP + work_units.sort_page(len(page))
    return found


def _pages_with_leases(keyspace: Keyspace, keys: KeySet) -> Iterator[tuple[list[bytes], Sequence[int]]]:
    """Yield pages that include each of `keys` that has a lease, together with the lease id of each key."""
    # Going through the leases skips the keys without a lease, which are usually most keys. But for a part of the store,
    # its cost would depend on keys that the caller did not ask for, or may not read.
    if keys.covers(b"\0", b"\0"):
        for lease_id in keyspace.index.lease_ids():
            for page in keyspace.lease_key_pages(lease_id):
                yield page, [lease_id] * len(page)
        return

    for span in keys:
        rest: Interval | None = span
        while rest is not None:
            page, rest = keyspace.index.page(rest, _PAGE_KEYS)
            yield page, unpack_columns(keyspace.index.headers(page)).leases if page else []
