"""The first step of every read and write. It looks only at the request, never at stored keys.

The checks come in this order: the number of operations, then each operation, then the size.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import PutBatch
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api.backend import Backend
from kvstore.api.method import Context
from kvstore.api.request import (
    Request,
    RequestT,
    ValidRead,
    ValidWrite,
)
from kvstore.state.auth.footprint import Footprint
from kvstore.state.errors import RequestRejected, RequestTooLarge
from kvstore.state.limits.state_limits import (
    REQUEST_BYTES_MAX,
    TXN_TOTAL_OPERATIONS_MAX,
)
from kvstore.state.transactions.validation import check_cluster_version, check_command, check_range, check_txn
from kvstore.system.versions import LATEST_CLUSTER_VERSION

_ValidT = TypeVar("_ValidT")


async def validate(
    requests: Sequence[RequestT], check: Callable[[RequestT], _ValidT], context: Context
) -> deque[_ValidT]:
    """Call `check` on each request. Answer the rejected requests, and return what `check` returned for the rest."""
    valid: deque[_ValidT] = deque()
    for request in requests:
        try:
            valid.append(check(request))
        except RequestRejected as error:
            if type(request.message) is PutBatch:  # Some puts of the batch may be valid, so check each put separately.
                valid += await validate(request.split(), check, context)
            else:
                request.refuse(error)
        if context.account.is_slice_over():
            await asyncio.sleep(0)
    return valid


class Validator:
    """The checks to pass to `validate`. Each raises `RequestRejected` if the request is invalid."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._version = 0  # the cluster version, as `_check_txn` last read it

    def check_write(self, request: RequestT) -> ValidWrite[RequestT]:
        """Check a write, and determine which keys it reads."""
        message = request.message
        if type(message) is rpc.TxnRequest:
            footprint = self._check_txn(message, may_be_retry=request.may_be_retry)
            write = ValidWrite(request, footprint, footprint.read_keys)
        else:
            read_keys = check_command(message)
            write = ValidWrite(request, message, read_keys)
        self._check_size(request)
        return write

    def check_read(self, request: Request[Message], page_bytes: int = 0) -> ValidRead:
        """Check a range, or a transaction that must not write. `--max-request-bytes` does not apply to reads."""
        message = request.message
        if type(message) is rpc.RangeRequest:
            check_range(message)
            return ValidRead(request, message, message.serializable, page_bytes)
        assert type(message) is rpc.TxnRequest
        footprint = self._check_txn(message)
        if not footprint.is_read_only:
            raise _ReadWouldWrite
        return ValidRead(request, footprint, footprint.is_serializable)

    def check_read_or_write(self, request: Request[rpc.TxnRequest]) -> ValidRead | ValidWrite[Request[Message]]:
        """Check a transaction, and return it as a read if it cannot write."""
        footprint = self._check_txn(request.message)
        if footprint.is_read_only:
            return ValidRead(request, footprint, footprint.is_serializable)
        self._check_size(request)
        return ValidWrite(request, footprint, footprint.read_keys)

    def _check_txn(self, message: rpc.TxnRequest, *, may_be_retry: bool = False) -> Footprint:
        # A retry is checked against the highest limit that any node can have, because its first attempt may have been
        # accepted by a node with a higher `--max-txn-ops`.
        limit = TXN_TOTAL_OPERATIONS_MAX if may_be_retry else self._backend.limits.txn_operations_max
        txn = check_txn(message, self._backend.store.limits, operations_max=limit)
        if self._version < LATEST_CLUSTER_VERSION:  # the version never decreases, so stop asking once it is the latest
            self._version = self._backend.cluster_version()
            check_cluster_version(txn, self._version)
        return Footprint(txn)

    def _check_size(self, write: Request[Message]) -> None:
        """Enforce `--max-request-bytes`. As in etcd, this is the last check of a write, and reads are exempt."""
        limit = self._backend.limits.request_bytes_max
        if write.size_bytes <= limit:
            return
        if write.may_be_retry:
            limit = max(limit, REQUEST_BYTES_MAX)
        if write.message.ByteSize() > limit:
            raise RequestTooLarge


class _ReadWouldWrite(RequestRejected):
    message = "kvstore: a read must not write"
