"""The extension that grants a lease within a transaction.

With it, a client can put a key with a TTL, or take a lock, in a single write. `kvstore.state.operations.base.Extension`
documents the methods.
"""

from typing import Final

from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseGrantResponse

from kvstore.state.errors import LeaseExists
from kvstore.state.operations.base import Access, Extension, NewRow
from kvstore.state.transactions.write_set import WriteSet


class LeaseGrantRules(Extension[LeaseGrantRequest, LeaseGrantResponse]):
    """Grants the lease whose id the client has chosen. Later puts of the transaction may use it."""

    def required_version(self, request: LeaseGrantRequest) -> int:
        return 0

    def check(self, request: LeaseGrantRequest) -> None:
        # The id and the TTL are checked later, in `plan`. Likewise, a grant outside a transaction is checked only when
        # it is applied.
        pass

    def access(self, request: LeaseGrantRequest) -> Access:
        return Access(b"", b"", reads=False, writes=False)  # as in etcd, every user may grant a lease

    def plan(self, write_set: WriteSet, request: LeaseGrantRequest) -> LeaseGrantResponse:
        if request.ID in write_set.leases:
            raise LeaseExists
        write_set.budget.charge_access(0)  # a grant costs as much as reading one key, and no bytes
        ttl_s = write_set.keyspace.leases.check_grant(request.ID, request.TTL)
        write_set.leases[request.ID] = ttl_s, request.ends_with_keys
        return LeaseGrantResponse(ID=request.ID, TTL=ttl_s)

    def new_rows(self, request: LeaseGrantRequest) -> list[NewRow]:
        return [NewRow(b"", 0)]  # a lease counts as one empty row


RULES: Final = LeaseGrantRules()
