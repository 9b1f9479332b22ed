"""A short cut for the most common read-only transaction: several keys read at one revision, without compares.

The response is the same as that of `execute_txn`. The transaction needs no plan and no `CostBudget`, because the short
cut applies only far below the limits of a command, and reads all keys in one step.
"""

from typing import Final

from kvproto.etcd.rpc_pb2 import RangeResponse, ResponseHeader, TxnResponse

from kvstore.state import work_units
from kvstore.state.limits.state_limits import RESPONSE_BYTES_MAX
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.mvcc.ranges import has_revision_filters
from kvstore.state.resumable import Resumable
from kvstore.state.transactions.validation import ParsedTxn

# One step reads at most this much. Larger transactions take the general path, which can pause.
_KEYS_MAX: Final = 256
_BYTES_MAX: Final = 1 << 20


def keys_of_plain_gets(keyspace: Keyspace, txn: ParsedTxn) -> list[bytes] | None:
    """Return the transaction's keys if `read_plain_gets` can answer it, or else None."""
    if txn.compares or len(txn.success) > _KEYS_MAX:
        return None
    keys = []
    for kind, get in txn.success:
        if kind != "request_range" or get.range_end or get.revision or get.keys_only or get.count_only:
            return None
        if has_revision_filters(get):
            return None
        keys.append(get.key)
    size_bytes = sum(map(len, keys)) + sum(map(keyspace.index.value_length, keys))
    # While a command is partly applied, the index has the lengths of its values, and not of the values to be read.
    is_size_known = keyspace.visible_revision == keyspace.revision
    return keys if is_size_known and size_bytes <= _BYTES_MAX else None


def read_plain_gets(keyspace: Keyspace, keys: list[bytes]) -> Resumable[TxnResponse]:
    """Return the response to a transaction that gets each of `keys`."""
    header = ResponseHeader(revision=keyspace.revision)
    absent = RangeResponse(header=header).SerializeToString()
    found = RangeResponse(header=header, count=1).SerializeToString()
    response = TxnResponse(header=header, succeeded=True)
    records = keyspace.get_first(keys, RESPONSE_BYTES_MAX, as_records=True).values
    for record in records:
        response.responses.add().response_range.MergeFromString(found + record if record else absent)
    yield work_units.for_rows(len(keys), sum(map(len, records)))
    return response
