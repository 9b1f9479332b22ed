"""A naive reference model of the store: a list of all changes, replayed in full for every read.

It shares nothing with the real implementation except the protobuf messages.
"""

from dataclasses import dataclass, field
from itertools import combinations, product
from typing import NamedTuple

from kvproto.command_pb2 import UpdateLeases
from kvproto.etcd.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    KeyValue,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)

EMPTY_KEY = ("INVALID_ARGUMENT", "etcdserver: key is not provided")
VALUE_PROVIDED = ("INVALID_ARGUMENT", "etcdserver: value is provided")
LEASE_PROVIDED = ("INVALID_ARGUMENT", "etcdserver: lease is provided")
KEY_NOT_FOUND = ("INVALID_ARGUMENT", "etcdserver: key not found")
LEASE_NOT_FOUND = ("NOT_FOUND", "etcdserver: requested lease not found")
LEASE_EXISTS = ("FAILED_PRECONDITION", "etcdserver: lease already exists")
LEASE_TTL_TOO_LARGE = ("OUT_OF_RANGE", "etcdserver: too large lease TTL")
DUPLICATE_KEY = ("INVALID_ARGUMENT", "etcdserver: duplicate key given in txn request")
COMPACTED = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision is a future revision")


class Rejected(Exception):
    pass


class Change(NamedTuple):
    revision: int
    key: bytes
    value: bytes | None  # None: deleted
    lease: int = 0


@dataclass
class Model:
    """`apply` and `read` return a response, or (status name, message) for a rejection.

    For `UpdateLeases`, `apply` returns the number of leases that it revoked. All leases count as overdue, unless the
    same command renews them.
    """

    changes: list[Change]
    revision: int = 1
    compacted: int = 0
    leases: dict[int, int] = field(default_factory=dict)  # id -> TTL
    ending_with_keys: set[int] = field(default_factory=set)

    def apply(self, request):
        before = list(self.changes)
        had_keys = [lease for lease in self.ending_with_keys if self.lease_keys(lease)]
        try:
            match request:
                case PutRequest():
                    self._check_put_shape(request)
                    self._check_lease(request)  # outside a transaction, this error precedes KEY_NOT_FOUND
                    self._check_put(request)
                    response = self._put(request)
                case DeleteRangeRequest():
                    self._check_key(request)
                    response = self._delete(request)
                case TxnRequest():
                    response = self._txn(request)
                case LeaseGrantRequest():
                    response = self._grant(request)
                case LeaseRevokeRequest():
                    if request.ID not in self.leases:
                        raise Rejected(LEASE_NOT_FOUND)
                    self._revoke(request.ID)
                    response = LeaseRevokeResponse(header={"revision": self._latest_revision()})
                case CompactionRequest():
                    response = self._compact(request)
                case UpdateLeases():
                    due = self.leases.keys() - request.renew
                    deleted = [lease for lease in dict.fromkeys(request.expire) if lease in due]
                    for lease in deleted:
                        self._revoke(lease)
                        self.revision = self._latest_revision()
                    return len(deleted)
        except Rejected as error:
            assert self.changes == before, "a rejected request must not write"
            return error.args[0]
        for lease in had_keys:
            if lease in self.leases and not self.lease_keys(lease):
                self._revoke(lease)
        self.revision = self._latest_revision()
        return response

    def read(self, request):
        try:
            if isinstance(request, TxnRequest):
                return self._txn(request)
            self._check_key(request)
            return self._range(request)
        except Rejected as error:
            return error.args[0]

    # MVCC state

    def _latest_revision(self):
        return self.changes[-1].revision if self.changes else 1

    def _state(self, revision):
        state = {}
        for change in self.changes:
            if change.revision > revision:
                break
            if change.value is None:
                del state[change.key]
                continue
            old = state.get(change.key)
            state[change.key] = KeyValue(
                key=change.key,
                value=change.value,
                create_revision=old.create_revision if old else change.revision,
                mod_revision=change.revision,
                version=old.version + 1 if old else 1,
                lease=change.lease,
            )
        return state

    def _select(self, key, range_end, revision):
        return [kv for _, kv in sorted(self._state(revision).items()) if covers(key, range_end, kv.key)]

    # Single requests

    def _check_key(self, request):
        if not request.key:
            raise Rejected(EMPTY_KEY)

    def _check_put_shape(self, request):
        self._check_key(request)
        if request.ignore_value and request.value:
            raise Rejected(VALUE_PROVIDED)
        if request.ignore_lease and request.lease:
            raise Rejected(LEASE_PROVIDED)

    def _check_put(self, request):
        if (request.ignore_value or request.ignore_lease) and request.key not in self._state(self.revision):
            raise Rejected(KEY_NOT_FOUND)
        self._check_lease(request)

    def _check_lease(self, request):
        if request.lease and request.lease not in self.leases:
            raise Rejected(LEASE_NOT_FOUND)

    def _put(self, request):
        old = self._state(self._latest_revision()).get(request.key)
        value = old.value if request.ignore_value else request.value
        lease = old.lease if request.ignore_lease else request.lease
        self.changes.append(Change(self.revision + 1, request.key, value, lease))
        return PutResponse(header={"revision": self._latest_revision()}, prev_kv=old if request.prev_kv else None)

    def _delete(self, request):
        deleted = self._select(request.key, request.range_end, self._latest_revision())
        self.changes += [Change(self.revision + 1, kv.key, None) for kv in deleted]
        response = DeleteRangeResponse(deleted=len(deleted), prev_kvs=deleted if request.prev_kv else [])
        response.header.revision = self._latest_revision()
        return response

    def _compact(self, request):
        if request.revision <= self.compacted:
            raise Rejected(COMPACTED)
        if request.revision > self.revision:
            raise Rejected(FUTURE_REVISION)
        self.compacted = request.revision
        return CompactionResponse(header={"revision": self.revision})

    def surviving_changes(self):
        """Return the changes that must survive garbage collection."""
        live = {(kv.mod_revision, kv.key) for kv in self._state(self.compacted).values()}
        return [c for c in self.changes if c.revision >= self.compacted or (c.revision, c.key) in live]

    def _grant(self, request):
        if not request.ID:
            raise Rejected(LEASE_NOT_FOUND)
        if request.TTL > 9_000_000_000:  # etcd's maximum, in seconds
            raise Rejected(LEASE_TTL_TOO_LARGE)
        if request.ID in self.leases:
            raise Rejected(LEASE_EXISTS)
        self.leases[request.ID] = max(request.TTL, 2)  # etcd's minimum
        if request.ends_with_keys:
            self.ending_with_keys.add(request.ID)
        return LeaseGrantResponse(
            header={"revision": self._latest_revision()}, ID=request.ID, TTL=self.leases[request.ID]
        )

    def lease_keys(self, lease):
        return [key for key, kv in sorted(self._state(self._latest_revision()).items()) if kv.lease == lease]

    def _revoke(self, lease):
        self.changes += [Change(self.revision + 1, key, None) for key in self.lease_keys(lease)]
        del self.leases[lease]
        self.ending_with_keys.discard(lease)

    def _check_range(self, request, current):
        if request.revision > current:
            raise Rejected(FUTURE_REVISION)
        if 0 < request.revision < self.compacted:
            raise Rejected(COMPACTED)

    def _range(self, request):
        now = self._latest_revision()
        self._check_range(request, now)
        found = self._select(request.key, request.range_end, request.revision if request.revision > 0 else now)
        response = RangeResponse(header={"revision": now}, count=len(found))
        if request.count_only:
            return response
        found = [kv for kv in found if passes_filters(kv, request)]
        attribute = {
            RangeRequest.KEY: "key",
            RangeRequest.VERSION: "version",
            RangeRequest.CREATE: "create_revision",
            RangeRequest.MOD: "mod_revision",
            RangeRequest.VALUE: "value",
        }[request.sort_target]
        found.sort(key=lambda kv: getattr(kv, attribute), reverse=request.sort_order == RangeRequest.DESCEND)
        if 0 < request.limit < len(found):
            response.more = True
            found = found[: request.limit]
        for kv in found:
            response.kvs.add().CopyFrom(kv)
            if request.keys_only:
                response.kvs[-1].ClearField("value")
        return response

    # Transactions

    def _txn(self, request):
        self._check_txn_shape(request)
        for branch in (request.success, request.failure):
            if has_conflict(branch):
                raise Rejected(DUPLICATE_KEY)
        compare_results, puts, ranges = [], [], []
        self._plan(request, compare_results, puts, ranges)
        for put in puts:
            self._check_put(put)
        for range_ in ranges:
            # In a transaction, etcd compares even a negative revision with its compacted revision, which starts at -1.
            if range_.revision < (0 if self.compacted else -1):
                raise Rejected(COMPACTED)
            self._check_range(range_, self.revision)
        response = self._run(request, iter(compare_results))
        response.header.revision = self._latest_revision()
        return response

    def _check_txn_shape(self, request):
        for compare in request.compare:
            self._check_key(compare)
        for operation in [*request.success, *request.failure]:
            match unwrap(operation):
                case PutRequest() as put:
                    self._check_put_shape(put)
                case TxnRequest() as txn:
                    self._check_txn_shape(txn)
                case None:  # an empty operation, which etcd rejects with this error
                    raise Rejected(KEY_NOT_FOUND)
                case other:
                    self._check_key(other)

    def _plan(self, request, compare_results, puts, ranges):
        """Evaluate the compares against the state before the transaction, and collect the operations that will run."""
        succeeded = all(self._compare(compare) for compare in request.compare)
        compare_results.append(succeeded)
        for operation in request.success if succeeded else request.failure:
            match unwrap(operation):
                case RangeRequest() as range_:
                    ranges.append(range_)
                case PutRequest() as put:
                    puts.append(put)
                case TxnRequest() as txn:
                    self._plan(txn, compare_results, puts, ranges)

    def _run(self, request, compare_results):
        response = TxnResponse(succeeded=next(compare_results))
        response.header.SetInParent()
        for operation in request.success if response.succeeded else request.failure:
            result = response.responses.add()
            match unwrap(operation):
                case RangeRequest() as range_:
                    result.response_range.CopyFrom(self._range(range_))
                case PutRequest() as put:
                    result.response_put.CopyFrom(self._put(put))
                case DeleteRangeRequest() as delete:
                    result.response_delete_range.CopyFrom(self._delete(delete))
                case TxnRequest() as txn:
                    result.response_txn.CopyFrom(self._run(txn, compare_results))
        return response

    def _compare(self, compare):
        found = self._select(compare.key, compare.range_end, self.revision)
        if not found and compare.target == Compare.VALUE:
            return False
        attribute, operand = {
            Compare.VERSION: ("version", compare.version),
            Compare.CREATE: ("create_revision", compare.create_revision),
            Compare.MOD: ("mod_revision", compare.mod_revision),
            Compare.VALUE: ("value", compare.value),
            Compare.LEASE: ("lease", compare.lease),
        }[compare.target]
        actual = [getattr(kv, attribute) for kv in found or [KeyValue()]]
        return all(
            {
                Compare.EQUAL: value == operand,
                Compare.NOT_EQUAL: value != operand,
                Compare.LESS: value < operand,
                Compare.GREATER: value > operand,
            }[compare.result]
            for value in actual
        )


def covers(key, range_end, candidate):
    if not range_end:
        return candidate == key
    return candidate >= key and (range_end == b"\0" or candidate < range_end)


def passes_filters(kv, request):
    return not (
        (request.min_mod_revision and kv.mod_revision < request.min_mod_revision)
        or (request.max_mod_revision and kv.mod_revision > request.max_mod_revision)
        or (request.min_create_revision and kv.create_revision < request.min_create_revision)
        or (request.max_create_revision and kv.create_revision > request.max_create_revision)
    )


def unwrap(operation: RequestOp):
    name = operation.WhichOneof("request")
    return getattr(operation, name) if name else None


def has_conflict(branch):
    """Return whether two operations of the branch, or of a nested branch, could write the same key."""
    writes = []
    for operation in branch:
        inner = unwrap(operation)
        if isinstance(inner, TxnRequest) and (has_conflict(inner.success) or has_conflict(inner.failure)):
            return True
        writes.append(all_writes(operation))
    return any(writes_conflict(*pair) for first, second in combinations(writes, 2) for pair in product(first, second))


def all_writes(operation):
    match unwrap(operation):
        case PutRequest() | DeleteRangeRequest() as write:
            return [write]
        case TxnRequest() as txn:
            return [write for inner in [*txn.success, *txn.failure] for write in all_writes(inner)]
        case _:
            return []


def writes_conflict(one, other):
    match one, other:
        case PutRequest(), PutRequest():
            return one.key == other.key
        case PutRequest(), DeleteRangeRequest():
            return covers(other.key, other.range_end, one.key)
        case DeleteRangeRequest(), PutRequest():
            return covers(one.key, one.range_end, other.key)
        case _:
            return False
