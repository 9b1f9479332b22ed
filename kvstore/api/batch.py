"""Batch handlers, which serve several unary calls of one method at once.

A task, a deadline and a wake-up per call would cost more than executing a small request. The gRPC server therefore
passes calls that arrive together, from one caller and with equal headers, to their method's `BatchHandler`. That
consists of a predicate, which says whether a request can be batched, and the function that serves a batch. Clients get
the same responses as from the method's ordinary handler. A batch is not a transaction: each write has its own outcome.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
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

from kvstore.api.errors import ApiError, write_rejection_to_error
from kvstore.api.kv import KvService
from kvstore.api.lease import grant_entry
from kvstore.api.method import BatchHandler, BatchResponses, Context
from kvstore.state import PutBatchResult, Rejection, txn_is_readonly
from kvstore.state.errors import RequestRejected
from kvstore.state.limits import SMALL_COMMAND_BYTES
from kvstore.state.put_batch import merge_puts, split_result
from kvstore.state.txn import txn_may_be_expensive

_LARGE_VALUE_BYTES: Final = 8 << 10  # a whole batch of smaller values takes about one slice
_BATCHED_READ_UNITS_MAX = 8  # the write window does not count what a batch reads


class BatchService(KvService):
    """The batch handlers of etcd's KV and Lease services."""

    def handlers(self) -> dict[str, BatchHandler]:
        """Return the handlers by gRPC path."""
        write = BatchHandler(self._is_cheap_write, partial(self._write_batch, self._entry))
        return {
            "/etcdserverpb.KV/Range": BatchHandler(_is_plain_get, self._get),
            "/etcdserverpb.KV/Put": write,
            "/etcdserverpb.KV/DeleteRange": write,
            "/etcdserverpb.KV/Txn": write,
            "/etcdserverpb.Lease/LeaseGrant": BatchHandler(lambda _: True, partial(self._write_batch, grant_entry)),
            "/etcdserverpb.Lease/LeaseRevoke": BatchHandler(
                lambda _: True, partial(self._write_batch, lambda request: Entry(lease_revoke=request))
            ),
        }

    def _is_cheap_write(self, request: Message) -> bool:
        if type(request) is TxnRequest and (txn_may_be_expensive(request) or txn_is_readonly(request)):
            return False
        try:
            self.check_write(request, is_size_checked=True)
        except RequestRejected:
            return False
        if type(request) is PutRequest and not (request.prev_kv or request.ignore_value):
            return True  # the usual write, which reads no value
        if self._read_units(request) > _BATCHED_READ_UNITS_MAX:
            return False
        return type(request) is not DeleteRangeRequest or not request.range_end

    async def _write_batch(
        self, to_entry: Callable[[Any], Entry], requests: Sequence[Any], context: Context
    ) -> BatchResponses:
        await self._check_leader_and_cluster_id(context)
        if type(requests[0]) is PutRequest and (merged := merge_puts(requests)) is not None:
            (result,) = await self._write_all([merged], context)
            if type(result) is PutBatchResult and not result.rejections:
                return self._encode_puts(result.revisions)
            return self._encode_writes(split_result(result, len(requests)))
        return self._encode_writes(await self._write_all(list(map(to_entry, requests)), context))

    def _encode_writes(self, results: Iterable[Any]) -> BatchResponses:
        fields = self._backend.header_fields()
        for result in results:
            if type(result) is Rejection:
                yield write_rejection_to_error(result)
            else:
                header = result.header
                header.cluster_id, header.member_id, header.raft_term = fields
                yield result.SerializeToString()

    def _encode_puts(self, revisions: Iterable[int]) -> BatchResponses:
        response = self._fill_header(PutResponse())
        header = response.header
        for header.revision in revisions:
            yield response.SerializeToString()

    async def _get(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        """Read all keys after waiting once for the local state to reach the leader's read index."""
        await self._check_leader_and_cluster_id(context)
        await self.wait_for_read_index(context)
        account, store = context.account, self._backend.store
        if not account.has_room() or (account.pressure > 1 and store.value_bytes([gets[0].key]) > SMALL_COMMAND_BYTES):
            await account.wait_for_room()
        return self._encode_gets(gets, context)

    def _encode_gets(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        store = self._backend.store
        not_found = self._fill_header(RangeResponse(header=ResponseHeader(revision=store.revision))).SerializeToString()
        found = RangeResponse.FromString(not_found)
        found.count = 1
        kv = found.kvs.add()
        keys, account = [request.key for request in gets], context.account
        for key, result in zip(keys, self.get_all(keys, context.credential), strict=True):
            if isinstance(result, RequestRejected):
                yield ApiError.from_rejection(result)
            else:
                kv.key = key
                kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease = result
                yield found.SerializeToString() if kv.version else not_found  # a missing key has version 0
                if len(result[0]) > _LARGE_VALUE_BYTES and (
                    account.is_slice_over() or account.pressure > 1 or not account.can_buffer_response()
                ):
                    return  # the rest get their chance to wait


def _is_plain_get(request: RangeRequest) -> bool:
    """Return whether the request reads one key and sets no option but a limit, which Kubernetes always sends."""
    return bool(request.key) and len(request.ListFields()) == 1 + bool(request.limit)
