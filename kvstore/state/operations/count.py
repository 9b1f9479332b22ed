"""The extension that counts the keys of a range within a transaction.

The count comes from the key index alone, so it costs as many points as reading one key. A Range operation, in contrast,
is charged for each key in the range. `kvstore.state.operations.base.Extension` documents the methods.
"""

from typing import Final

from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse

from kvstore.state.operations.base import Access, Extension, NewRow
from kvstore.state.transactions.intervals import interval
from kvstore.state.transactions.write_set import WriteSet


class CountRules(Extension[RangeRequest, RangeResponse]):
    """Counts the keys as they were before the transaction. Only `key` and `range_end` are used."""

    def required_version(self, request: RangeRequest) -> int:
        return 0

    def check(self, request: RangeRequest) -> None:
        pass

    def access(self, request: RangeRequest) -> Access:
        smallest_key = b"\0"
        return Access(request.key or smallest_key, request.range_end, reads=True, writes=False)

    def plan(self, write_set: WriteSet, request: RangeRequest) -> RangeResponse:
        write_set.budget.charge_access(0)  # one key, and no bytes
        keys = interval(request.key, request.range_end)
        return RangeResponse(count=write_set.keyspace.index.count(keys))

    def new_rows(self, request: RangeRequest) -> list[NewRow]:
        return []


RULES: Final = CountRules()
