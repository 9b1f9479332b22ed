"""Short ways to say what the stories need."""

import sqlite3

from kvproto.command_pb2 import CommandBatch, Entry, ExpireLeases, ExpireSessions, OpenSession, PublishMember, PutBatch
from kvproto.etcd.rpc_pb2 import (
    AlarmRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

from kvstore.state import LeasesExpired, Limits, Rejection, Store


def new_store(limits: Limits = Limits()) -> Store:  # noqa: B008 - frozen
    return Store(sqlite3.connect(":memory:"), limits)


def crash_and_reopen(store: Store) -> Store:
    """The store of the next process, where this one's was killed: all since the last commit is gone."""
    connection = store._connection
    if connection.in_transaction:
        connection.execute("ROLLBACK")
    return Store(connection, store.limits)


def entry(command, *, session: int = 0, sequence: int = 0) -> Entry:
    name = {
        PutRequest: "put",
        DeleteRangeRequest: "delete_range",
        TxnRequest: "txn",
        CompactionRequest: "compaction",
        AlarmRequest: "alarm",
        PutBatch: "put_batch",
        LeaseGrantRequest: "lease_grant",
        LeaseRevokeRequest: "lease_revoke",
        ExpireLeases: "expire_leases",
        PublishMember: "publish_member",
        OpenSession: "open_session",
        ExpireSessions: "expire_sessions",
    }[type(command)]
    return Entry(session=session, sequence=sequence, **{name: command})


def batch(*entries: Entry) -> CommandBatch:
    made = CommandBatch()
    made.entries.extend(entries)
    return made


def apply_batches(store: Store, *batches: CommandBatch):
    """Applies the batches in one turn; returns the results of all entries, flat."""
    store.begin()
    results = [result for one in batches for result in store.apply(store.applied_end, one)]
    store.commit()
    return results


def run(store: Store, command, *, session: int = 0, sequence: int = 0):
    """One command in a turn of its own."""
    (result,) = apply_batches(store, batch(entry(command, session=session, sequence=sequence)))
    return result


def interleave(store: Store, work, commands):
    """Run resumable work, applying one of `commands` at each pause, and return its result."""
    commands = iter(commands)
    try:
        while True:
            next(work)
            if (command := next(commands, None)) is not None:
                run(store, command)
    except StopIteration as done:
        return done.value


def normalize(result):
    """A result as the model returns it: a refusal as a pair, what is no message as its number."""
    match result:
        case Rejection(code, text):
            return code.name, text
        case LeasesExpired(lease_ids):
            return len(lease_ids)
        case _:
            return result


def dump(store: Store) -> list[str]:
    """Every table's rows in a total order; the schema too."""
    return list(store._connection.iterdump())


def collect_garbage(store: Store) -> None:
    """To the end, in small steps."""
    while store.collect_garbage(rows_max=2):
        pass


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
    name = {
        PutRequest: "request_put",
        DeleteRangeRequest: "request_delete_range",
        RangeRequest: "request_range",
        TxnRequest: "request_txn",
    }[type(request)]
    return RequestOp(**{name: request})


def txn(*, compare: list[Compare] | None = None, success=(), failure=()) -> TxnRequest:
    return TxnRequest(compare=compare or [], success=map(op, success), failure=map(op, failure))
