"""Builds the transaction of `Client.compare_and_swap` and `kv-client cas`."""

from kvproto.etcd import rpc_pb2 as rpc

from kvclient._connection import calls
from kvclient.model.arguments import Duration
from kvclient.model.results import TxnResult
from kvclient.model.transaction import Compare, Get, Put, TransactionBuilder


def swap_call(
    key: bytes,
    expected: bytes | None,
    new: bytes,
    *,
    ttl: Duration | None = None,
    keep_ttl: bool,
    reads_on_mismatch: bool = False,
) -> calls.Call[TxnResult]:
    """Build a call that puts `new` if the key's value is `expected`, or if `expected` is None and the key is absent."""
    comparison = Compare.absent(key) if expected is None else Compare.value(key) == expected
    builder: TransactionBuilder[bytes] = TransactionBuilder().when(comparison).then(Put(key, new, ttl=ttl))
    if reads_on_mismatch:
        builder.otherwise(Get(key))
    call = calls.transaction(builder)
    # `ignore_lease` makes the server keep the key's lease. The server refuses that option for an absent key.
    if keep_ttl and ttl is None and expected is not None:
        assert isinstance(call.request, rpc.TxnRequest)
        call.request.success[0].request_put.ignore_lease = True
    return call
