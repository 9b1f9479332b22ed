"""Builds the transaction that commits a plan (the writes of a rollback or of `put_many`), for `plan.Planner`.

A *guard* is a condition that rejects the transaction if data has changed since the planner read it. A key is
*permanent* if it has no lease, and otherwise *leased*.

A comparison over a range detects new keys but not deleted keys, so each permanent key also has a guard of its own.

Leased keys, such as locks, are created and deleted all the time, and these changes must not make a plan fail. So a part
of the range that holds only leased keys gets a weaker guard, which fails only if a permanent key has appeared there.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from kvproto.etcd import rpc_pb2 as rpc

from kvclient._connection.calls import parse_key_value
from kvclient.model.keys import KeyRange
from kvclient.model.results import KeyValue
from kvclient.model.transaction import TXN_OPERATIONS_MAX

PARTS_MAX: Final = 40_000
"""The most comparisons and operations that kvstore accepts in one transaction, however it is configured."""

# The maximum length of each list of comparisons or operations in the tree of nested transactions that `build_txn`
# builds. For nested transactions, the server's limit of `TXN_OPERATIONS_MAX` applies to the sum of the list lengths
# along each path from the root to a leaf. With a quarter of the limit per list, a tree of three levels is accepted.
_FAN_OUT: Final = TXN_OPERATIONS_MAX // 4
_REVISION_MAX: Final = 2**63 - 1


class Guards:
    """The conditions of one transaction. Keys include the namespace.

    Attributes:
        count: The number of conditions. Beyond `PARTS_MAX`, conditions are counted but not stored, because the
            transaction is then too large to send.
    """

    def __init__(self) -> None:
        self.count = 0
        self._compares: list[rpc.Compare] = []
        self._leased_ranges: list[KeyRange] = []

    def require_revision(self, key: bytes, mod_revision: int) -> None:
        """Require that `key` was last written in `mod_revision`, or that `key` is absent if `mod_revision` is 0."""
        self._add(rpc.Compare(key=key, target="MOD", result="EQUAL", mod_revision=mod_revision))

    def require_lease(self, key: bytes) -> None:
        """Require that `key` exists and has a lease."""
        self._add(rpc.Compare(key=key, target="LEASE", result="NOT_EQUAL", lease=0))

    def require_no_lease(self, key: bytes) -> None:
        """Require that `key` is permanent or absent."""
        self._add(rpc.Compare(key=key, target="LEASE", result="EQUAL", lease=0))

    def require_no_put_after(self, keys: KeyRange, revision: int) -> None:
        """Require that no key in a range is newer than `revision`."""
        start, end = keys
        self._add(rpc.Compare(key=start, range_end=end, target="MOD", result="LESS", mod_revision=revision + 1))

    def require_no_permanent_key(self, keys: KeyRange) -> None:
        """Require that every key in a range has a lease. An empty range satisfies this condition."""
        self.count += 1
        if self.count <= PARTS_MAX:
            self._leased_ranges.append(keys)

    def _add(self, compare: rpc.Compare) -> None:
        self.count += 1
        if self.count <= PARTS_MAX:
            self._compares.append(compare)

    def build_txn(self, operations: Sequence[rpc.RequestOp]) -> rpc.TxnRequest:
        """Build a transaction that runs `operations` if all conditions hold, and otherwise fails as `FutureRevision`.

        A flat transaction holds only 128 comparisons and operations, so they are spread over the leaves of a tree of
        nested transactions. A failed comparison would normally skip only the operations of its own leaf, and the other
        leaves would still write.

        To prevent that, the failure branch of each leaf reads at a revision in the future, which causes the error
        `FutureRevision`. kvstore and etcd evaluate all comparisons and validate all chosen branches before they write
        anything. So this error in one leaf rejects the whole request.
        """
        assert len(self._compares) <= self.count <= PARTS_MAX
        nodes = []
        for start in range(0, max(len(self._compares), len(operations)), _FAN_OUT):
            end = start + _FAN_OUT
            nodes.append(_leaf(self._compares[start:end], operations[start:end]))
        nodes += map(_reject_permanent_keys, self._leased_ranges)

        # Wrap even a single leaf in an outer transaction. A leaf rejects the request by means of a read that fails. If
        # that read were in the outermost transaction, etcd would run it only on the member that received the request,
        # and the other members would not reject the request.
        while True:
            children = [rpc.RequestOp(request_txn=node) for node in nodes]
            starts = range(0, len(children), _FAN_OUT)
            nodes = [rpc.TxnRequest(success=children[start : start + _FAN_OUT]) for start in starts]
            if len(nodes) == 1:
                return nodes[0]


class NewKeyGuard:
    """Adds the conditions which ensure that no permanent key has been created in a range since `revision`.

    Call `add_key`, in key order, for each key that existed at `revision`. Then call `finish`.

    A *gap* is the range between two neighboring permanent keys. A gap that contains leased keys gets its own condition,
    which allows leased keys to come and go. Each remaining part of the range gets one stricter condition, which fails
    on any put, even a put of a leased key.

    For example, if `a`, `b` and `d` are permanent and `c` is leased, there are three conditions: no put up to and
    including `b`, no permanent key between `b` and `d`, and no put from `d` on.

    Args:
        leased_gaps: The start key of each gap in which leased keys have been seen. `add_key` adds to this set. All
            attempts to commit a plan share the set, so that a gap keeps allowing leased keys even if it is empty at
            `revision`. For example, a lock that has just been released may be taken again before the commit.
    """

    def __init__(self, guards: Guards, keys: KeyRange, revision: int, leased_gaps: set[bytes]) -> None:
        self._guards = guards
        self._revision = revision
        self._end = keys.range_end
        self._unguarded_start = keys.key  # the conditions added so far cover the range up to this key
        self._gap_start = keys.key  # the key just after the latest permanent key
        self._leased_gaps = leased_gaps

    def add_key(self, key: bytes, *, is_leased: bool) -> None:
        """Process the next key of the range. If it is permanent, it ends the current gap between permanent keys."""
        if is_leased:
            self._leased_gaps.add(self._gap_start)
            return
        if self._gap_start in self._leased_gaps:
            self._guard_up_to(key)
        self._gap_start = key + b"\0"

    def finish(self) -> None:
        """Guard the rest of the range."""
        if self._gap_start in self._leased_gaps:
            self._guard_up_to(self._end)
        else:
            self._guards.require_no_put_after(KeyRange(self._unguarded_start, self._end), self._revision)

    def _guard_up_to(self, gap_end: bytes) -> None:
        """Add the conditions for the range up to `gap_end`.

        There are two parts. The current gap, from just after the latest permanent key to `gap_end`, may hold only
        leased keys. The part from `_unguarded_start` up to the gap must have had no put since `revision`.
        """
        if self._unguarded_start < self._gap_start:
            self._guards.require_no_put_after(KeyRange(self._unguarded_start, self._gap_start), self._revision)
        if self._gap_start != gap_end:
            self._guards.require_no_permanent_key(KeyRange(self._gap_start, gap_end))
        self._unguarded_start = gap_end


def never_run(txn: rpc.TxnRequest, key: bytes) -> None:
    """Add a comparison of `key` that is always false, so that the server validates `txn` but runs none of it."""
    txn.compare.add(key=key, target="MOD", result="LESS", mod_revision=0)


def overwritten_keys(response: rpc.TxnResponse) -> Iterator[KeyValue]:
    """Yield the previous version of each key that was overwritten by a put that asked for `prev_kv`.

    The puts of nested transactions are included.
    """
    for result in response.responses:
        yield from overwritten_keys(result.response_txn)
        if result.response_put.HasField("prev_kv"):
            yield parse_key_value(result.response_put.prev_kv)


def _leaf(compares: Sequence[rpc.Compare], operations: Sequence[rpc.RequestOp]) -> rpc.TxnRequest:
    """Build a transaction that runs `operations` if `compares` hold, and otherwise rejects the whole request.

    To cause the rejection, the failure branch reads at a revision far in the future, which the server refuses.
    """
    if not compares:
        return rpc.TxnRequest(success=operations)
    reject = rpc.RequestOp(request_range=rpc.RangeRequest(key=compares[0].key, revision=_REVISION_MAX))
    return rpc.TxnRequest(compare=compares, success=operations, failure=[reject])


def _reject_permanent_keys(keys: KeyRange) -> rpc.TxnRequest:
    """Build a transaction that rejects the whole request if the range has a permanent key."""
    # The server evaluates a comparison on an empty range as if the range were one absent key, which has no lease.
    # `all_leased` is therefore false for an empty range. An empty range must be accepted, so the failure branch rejects
    # the request only if `is_empty` is false too.
    all_leased = rpc.Compare(key=keys.key, range_end=keys.range_end, target="LEASE", result="NOT_EQUAL", lease=0)
    is_empty = rpc.Compare(key=keys.key, range_end=keys.range_end, target="VERSION", result="EQUAL", version=0)
    reject_unless_empty = rpc.RequestOp(request_txn=_leaf([is_empty], []))
    return rpc.TxnRequest(compare=[all_leased], failure=[reject_unless_empty])
