"""Put batches: log entries that hold several puts, so that most of the cost of an entry is paid only once.

A put batch is equivalent to one entry per put, with consecutive sequence numbers. The API merges the puts that arrive
together, and kvclient merges its puts before it sends them. The replica never regroups the puts of an entry.
"""

from collections.abc import Iterator, Sequence
from operator import attrgetter

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest, PutResponse

from kvstore.state.results import CommandResult, PutBatchResult, Result

# The options that make a put read its key's previous state. A put batch has no fields for these options.
_options = attrgetter("prev_kv", "ignore_value", "ignore_lease")


def merge_puts(puts: Sequence[PutRequest]) -> Entry | None:
    """Merge puts into one entry. Return None if there is only one put, or if any needs its key's previous state."""
    if len(puts) == 1:
        return None
    options = map(_options, puts)
    if any(map(any, options)):
        return None

    entry = Entry()
    entry.put_batch.keys.extend([put.key for put in puts])
    entry.put_batch.values.extend([put.value for put in puts])
    leases = [put.lease for put in puts]
    if any(leases):
        entry.put_batch.leases.extend(leases)
    return entry


def count_requests(entry: Entry) -> int:
    """Return the number of client requests in an entry."""
    return len(entry.put_batch.keys) if entry.HasField("put_batch") else 1


def split_entry(entry: Entry) -> Iterator[Entry]:
    """Yield one entry per request."""
    if not entry.HasField("put_batch"):
        yield entry
        return
    puts = entry.put_batch
    for index, (key, value) in enumerate(zip(puts.keys, puts.values, strict=True)):
        yield Entry(
            session=entry.session,
            # Cap the sequence number so that it fits its 64-bit field. A put with such a high number is rejected when
            # it is applied.
            sequence=min(entry.sequence + index, 2**64 - 1),
            acknowledged_below=0 if index else entry.acknowledged_below,
            principal=entry.principal,
            put=PutRequest(key=key, value=value, lease=puts.leases[index] if puts.leases else 0),
        )


def split_result(result: Result, requests: int) -> list[CommandResult]:
    """Return one result per request of an entry. If the whole entry was rejected, each request gets that rejection."""
    if not isinstance(result, PutBatchResult):
        return [result] * requests
    results: list[CommandResult] = []
    for revision in result.revisions:
        response = PutResponse()
        response.header.revision = revision
        results.append(response)
    for index, rejection in result.rejections.items():
        results[index] = rejection
    return results
