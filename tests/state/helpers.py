"""Request builders and helpers that drive a `Store` without a replica."""

import sqlite3

from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    KeyValue,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)

from kvstore.state.auth.footprint import Footprint
from kvstore.state.database.verification import Verification
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.results import LeasesExpired, Rejection
from kvstore.state.resumable import finish
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.state.transactions.validation import check_txn
from kvstore.system.versions import LATEST_CLUSTER_VERSION

_ENTRY_FIELDS = {field.message_type: field.name for field in Entry.DESCRIPTOR.fields}
# Reversed, so that a `RangeRequest` becomes etcd's operation and not `request_count`.
_OPERATION_FIELDS = {field.message_type: field.name for field in reversed(RequestOp.DESCRIPTOR.fields)}


def new_store(limits: StateLimits = StateLimits()) -> Store:  # noqa: B008 - the default is immutable
    return Store(sqlite3.connect(":memory:"), limits)


def crash_and_reopen(store: Store) -> Store:
    """Discard all uncommitted changes and load a new store from the same database."""
    connection = store._connection
    if connection.in_transaction:
        connection.execute("ROLLBACK")
    return Store(connection, store.limits)


def entry(command, **entry_fields: int) -> Entry:
    """Wrap a request in a log entry. `entry_fields` sets other fields of `Entry`."""
    return Entry(**{_ENTRY_FIELDS[command.DESCRIPTOR]: command}, **entry_fields)


def batch(*entries: Entry) -> CommandBatch:
    return CommandBatch(entries=entries, version=LATEST_CLUSTER_VERSION)


def apply_batches(store: Store, *batches: CommandBatch):
    """Apply each batch in its own slot, commit to SQLite once, and return the results of all entries."""
    results = [result for value in batches for result in store.apply(store.applied_end, value)]
    store.commit_to_sqlite(NOTHING_UNLOGGED)
    return results


def let_leases_become_due(store: Store) -> None:
    """Advance the lease clock by a day."""
    apply_batches(store, CommandBatch(origin={"elapsed_ms": 86_400_000, "decided_end": store.applied_end}))


def run(store: Store, command, **entry_fields: int):
    """Apply one command, commit, and return its result."""
    (result,) = apply_batches(store, batch(entry(command, **entry_fields)))
    return result


def run_in_one_slot(store: Store, *commands):
    """Apply the commands in one slot, commit, and return their results."""
    return apply_batches(store, batch(*map(entry, commands)))


def footprint(request: TxnRequest) -> Footprint:
    return Footprint(check_txn(request, StateLimits()))


def txn_is_readonly(request: TxnRequest) -> bool:
    """Return whether a transaction, which may be invalid, has only ranges."""
    return all(
        txn_is_readonly(each.request_txn) if each.HasField("request_txn") else each.HasField("request_range")
        for each in (*request.success, *request.failure)
    )


def read_txn(store: Store, request: TxnRequest):
    """Run a read-only transaction. The store returns a generator, which `finish` runs to its end."""
    return finish(store.read_txn_in_steps(Footprint(check_txn(request, store.limits))))


def lease_keys(store: Store, lease_id: int) -> list[bytes]:
    return finish(store.lease_keys_in_steps(lease_id))


def interleave(store: Store, work, commands):
    """Run the generator `work`, applying one of `commands` whenever it yields, and return its result."""
    commands = iter(commands)
    try:
        while True:
            next(work)
            if (command := next(commands, None)) is not None:
                run(store, command)
    except StopIteration as done:
        return done.value


def to_model_format(result):
    """Convert a command's result to the form that the tests' reference model of the store returns."""
    match result:
        case Rejection(code, text):
            return code.name, text
        case LeasesExpired(lease_ids):
            return len(lease_ids)
        case _:
            return result


def dump(store: Store) -> list[str]:
    """Return the schema and all rows as SQL statements."""
    return list(store._connection.iterdump())


def collect_garbage(store: Store) -> None:
    while store.collect_garbage(rows_max=2):
        pass


def collection_stage(store: Store) -> str:
    """Return what garbage collection is in the middle of."""
    current = store._gc._pass
    if current is None:
        return "idle"
    return "deleting" if current.is_deleting else "searching" if current.searched_rows else "between rounds"


def verify(store: Store, rows_max: int = 3) -> None:
    """Check all tables, `rows_max` rows at a time, and the in-memory key index for corruption."""
    verification = Verification()
    while not verification.step(store._connection, rows_max=rows_max):
        pass
    store.verify_key_index()


def decode_key_value(record: bytes) -> KeyValue | None:
    """Parse a stored `KeyValue`, which is encoded as the `kvs` field of a `RangeResponse`. Empty bytes give None."""
    return next(iter(RangeResponse.FromString(record).kvs), None)


def put(key: bytes, value: bytes = b"", **options) -> PutRequest:
    return PutRequest(key=key, value=value, **options)


def delete(key: bytes, range_end: bytes = b"", **options) -> DeleteRangeRequest:
    return DeleteRangeRequest(key=key, range_end=range_end, **options)


def compact(revision: int) -> CompactionRequest:
    return CompactionRequest(revision=revision)


def grant(lease_id: int, ttl_s: int = 60) -> LeaseGrantRequest:
    return LeaseGrantRequest(ID=lease_id, TTL=ttl_s)


def revoke(lease_id: int) -> LeaseRevokeRequest:
    return LeaseRevokeRequest(ID=lease_id)


def get(key: bytes, range_end: bytes = b"", **options) -> RangeRequest:
    return RangeRequest(key=key, range_end=range_end, **options)


def op(request) -> RequestOp:
    return RequestOp(**{_OPERATION_FIELDS[request.DESCRIPTOR]: request})


def txn(*, compare: list[Compare] | None = None, success=(), failure=()) -> TxnRequest:
    return TxnRequest(compare=compare or [], success=map(op, success), failure=map(op, failure))
