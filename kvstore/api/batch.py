"""Batch handlers, which serve several unary calls of one method at once.

A task, a deadline and a wake-up per call would cost more than executing a small request. The gRPC server therefore
passes calls that arrive together, on one connection and with equal headers, to their method's `BatchHandler`. That
consists of a predicate, which says whether a request can be batched, and the function that serves a batch. Clients get
the same responses as from the method's ordinary handler. A batch is not a transaction: each write has its own outcome.
"""

from collections.abc import Callable, Sequence
from typing import Any

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
)

from kvstore.api.base import Service
from kvstore.api.errors import ApiError, TooManyRequests, write_rejection_to_error
from kvstore.api.lease import grant_entry
from kvstore.api.method import BatchHandler, BatchResponses, Context
from kvstore.paxos.types import CLUSTER_VERSION_WITH_OPTIONAL_ENTRY_FIELDS
from kvstore.state import PutBatchResult, Rejection, txn_is_readonly
from kvstore.state.auth import AccessDenied
from kvstore.state.errors import RequestRejected
from kvstore.state.txn import txn_may_be_expensive
from kvstore.state.validation import check_put, check_txn


class BatchService(Service):
    """The batch handlers of etcd's KV and Lease services."""

    def handlers(self) -> dict[str, BatchHandler]:
        """Return the handlers by gRPC path."""
        writer = self._write_handler
        return {
            "/etcdserverpb.KV/Range": BatchHandler(_is_plain_get, self._get),
            "/etcdserverpb.KV/Put": writer(self._put_entries, _is_valid_put),
            "/etcdserverpb.KV/DeleteRange": writer(lambda batch: [Entry(delete_range=r) for r in batch], _is_one_key),
            "/etcdserverpb.KV/Txn": writer(self._txn_entries, self._is_cheap_write),
            "/etcdserverpb.Lease/LeaseGrant": writer(lambda batch: [grant_entry(r) for r in batch]),
            "/etcdserverpb.Lease/LeaseRevoke": writer(lambda batch: [Entry(lease_revoke=r) for r in batch]),
        }

    def _write_handler(
        self, to_entries: Callable[[Sequence[Any]], list[Entry]], accepts: Callable[[Any], bool] = lambda _: True
    ) -> BatchHandler:
        """Return a handler that converts requests to log entries, replicates them and encodes their results."""

        async def write(requests: Sequence[Any], context: Context) -> BatchResponses:
            await self._check_leader_and_cluster_id(context)
            return self._encode_writes(await self._write_all(to_entries(requests), context))

        return BatchHandler(accepts, write)

    def _put_entries(self, puts: Sequence[PutRequest]) -> list[Entry]:
        """Build the log entries for `puts`: a single `put_batch` entry if none needs its key's previous state."""
        if len(puts) > 1 and not any(put.prev_kv or put.ignore_value or put.ignore_lease for put in puts):
            leases = [put.lease for put in puts]
            # Members that run an older release do not support leases in a `put_batch`.
            if not any(leases) or self._backend.configuration().version >= CLUSTER_VERSION_WITH_OPTIONAL_ENTRY_FIELDS:
                entry = Entry()
                entry.put_batch.keys.extend([put.key for put in puts])
                entry.put_batch.values.extend([put.value for put in puts])
                if any(leases):
                    entry.put_batch.leases.extend(leases)
                return [entry]
        entries = [Entry() for _ in puts]
        for entry, put in zip(entries, puts, strict=True):
            entry.put.CopyFrom(put)  # the constructor would copy the value three times
        return entries

    def _txn_entries(self, requests: Sequence[TxnRequest]) -> list[Entry]:
        limit = self.txn_operations_max_for_log_entry()  # all replicas must enforce the same limit; 0 is the default
        entries = [Entry(txn_operations_max=limit) if limit else Entry() for _ in requests]
        for entry, request in zip(entries, requests, strict=True):
            entry.txn.CopyFrom(request)  # the constructor would encode and decode it
        return entries

    def _is_cheap_write(self, request: TxnRequest) -> bool:
        if txn_may_be_expensive(request) or txn_is_readonly(request):
            return False
        try:
            check_txn(request, self._backend.store.limits, operations_max=self._backend.limits.txn_operations_max)
        except RequestRejected:
            return False
        return True

    def _encode_writes(self, results: Sequence[Any]) -> BatchResponses:
        fields = self._backend.header_fields()
        for result in results:
            if type(result) is Rejection:
                yield write_rejection_to_error(result)
            elif type(result) is PutBatchResult:
                yield from self._encode_puts(result)
            else:
                header = result.header
                header.cluster_id, header.member_id, header.raft_term = fields
                yield result.SerializeToString()

    def _encode_puts(self, result: PutBatchResult) -> BatchResponses:
        response = self._fill_header(PutResponse())
        header = response.header
        for index, revision in enumerate(result.revisions):
            header.revision = revision
            # A rejected put has revision 0.
            yield response.SerializeToString() if revision else write_rejection_to_error(result.rejections[index])

    async def _get(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        """Read all keys after waiting once for the local state to reach the leader's read index."""
        await self._check_leader_and_cluster_id(context)
        await self.wait_for_read_index(context)
        return self._encode_gets(gets, context)

    def _encode_gets(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        store = self._backend.store
        not_found = self._fill_header(RangeResponse(header=ResponseHeader(revision=store.revision))).SerializeToString()
        found = RangeResponse.FromString(not_found)
        found.count = 1
        kv = found.kvs.add()
        keys = [request.key for request in gets]
        may_get_all = store.auth.may_get(context.credential, keys)
        for key in keys:
            if not context.can_buffer_response():  # too many responses are waiting to be sent
                yield TooManyRequests()
                continue
            if not may_get_all:
                try:
                    store.auth.check_get(context.credential, key)
                except AccessDenied as error:
                    yield ApiError.from_rejection(error)
                    continue
            kv.key = key
            kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease = store.get(key)
            yield found.SerializeToString() if kv.version else not_found  # a missing key has version 0


def _is_plain_get(request: RangeRequest) -> bool:
    """Return whether the request reads one key and sets no option but a limit, which Kubernetes always sends."""
    return bool(request.key) and len(request.ListFields()) == 1 + bool(request.limit)


def _is_valid_put(request: PutRequest) -> bool:
    try:
        check_put(request)
    except RequestRejected:
        return False
    return True


def _is_one_key(request: DeleteRangeRequest) -> bool:
    return bool(request.key) and not request.range_end
