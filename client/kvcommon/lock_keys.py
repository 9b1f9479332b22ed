"""The keys of a lock's queue, compatible with etcd's `clientv3/concurrency` package.

A *contender* is a client that holds a lock or waits for it. Each contender creates the key `NAME/<lease id in hex>`,
attached to its lease. These keys, ordered by create revision, are the lock's *queue*, and `NAME/` is its *prefix*.

Except in an election, a contender of kvclient stores a *description* of itself, such as its host and process id, as the
value of its key. Two kinds of contender need that value for another purpose: the *reader* of a read-write lock, and the
*permit* of a semaphore. Their keys hold the constant `READER` or `PERMIT`, by which other clients recognize them. They
store the description in a second key on the same lease: `<key>/reader/<lease id>` or `<key>/one-of-<limit>/<lease id>`.

These second keys end in the lease id, like the first keys. `decode_value` recognizes a lock's keys by that ending, and
does not raise an error for their values, which need not be in the client's format. The web console's `leases.js` and
`find_locks` also read these keys.
"""

import re
from typing import Final

READER: Final = b"read"  # the value of a reader's key
PERMIT: Final = b"permit"  # the value of a permit's key

ENDS_IN_HEX: Final = re.compile(rb"/-?[0-9a-f]{1,16}\Z")  # every key of a lock ends in a lease id
DESCRIPTION_KEY: Final = re.compile(rb"(?P<key>.*)/(?:reader|one-of-(?P<limit>[0-9]{1,19}))/[0-9a-f]+", re.DOTALL)
# Matches a lease id in hex. Ids have up to 63 random bits, so they almost always have at least 8 digits. A key that
# ends in fewer digits is probably ordinary data.
_LEASE_ID: Final = re.compile(rb"[0-7]?[0-9a-f]{8,15}")


def queue_prefix(name: bytes) -> bytes:
    """Return the prefix of the keys of the lock `name`."""
    return name + b"/"


def contender_key(prefix: bytes, lease: int) -> bytes:
    """Return the key of the contender that has `lease`."""
    return b"%s%x" % (prefix, lease)


def description_key(key: bytes, *, limit: int) -> bytes:
    """Return the second key of the contender `key`. `limit` is a semaphore's number of permits, or 0 for a reader."""
    return b"%s/%s/%x" % (key, b"one-of-%d" % limit if limit else b"reader", named_lease(key))


def named_lease(key: bytes) -> int:
    """Return the lease id in a contender's key. If someone has overwritten the key, it may have left that lease."""
    return int(key.rpartition(b"/")[2], 16)


def may_be_contender(prefix: bytes, key: bytes, *, lease: int, version: int) -> bool:
    """Return whether a key is attached to the lease in its name, or is named after a lease and has been overwritten."""
    is_intact = lease != 0 and key == contender_key(prefix, lease)
    return is_intact or (version > 1 and bool(_LEASE_ID.fullmatch(key.removeprefix(prefix))))


def find_lock(key: bytes, *, lease: int, version: int) -> bytes | None:
    """Return the name of the lock of which `key` may be a contender's first or second key, or None if there is none."""
    match = DESCRIPTION_KEY.fullmatch(key)
    if match and match["key"].endswith(b"/%x" % lease):
        key = match["key"]
    name = key.rpartition(b"/")[0]
    return name if name and may_be_contender(queue_prefix(name), key, lease=lease, version=version) else None
