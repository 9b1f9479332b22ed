"""`Service`, the base class of the API services, with the steps that handlers share: authorizing and responding."""

import asyncio
from collections.abc import Callable
from functools import cached_property
from typing import Final, Protocol, TypeVar

from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import ResponseHeader

from kvstore.api.backend import Backend
from kvstore.api.method import Context
from kvstore.api.pacing import ReadPacer, run_in_slices
from kvstore.api.waits import ConsensusWaits, NoLeaderMonitor
from kvstore.state.auth.access_control import AccessDenied
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable

_GC_STEP_ROWS: Final = 1000  # compacted rows that are deleted in one step
_GC_RETRY_S: Final = 0.02  # how long to wait before retrying a garbage collection that is blocked


class _Response(Protocol):
    @property
    def header(self) -> ResponseHeader: ...

    def ByteSize(self) -> int: ...  # noqa: N802 - protobuf's name


ResponseT = TypeVar("ResponseT", bound=_Response)


class Service:
    """Base class of the API services.

    Args:
        waits: Enforces the timeout of the service's calls. If the service has a `WritePath`, pass that path's `waits`.
    """

    def __init__(self, backend: Backend, waits: ConsensusWaits | None = None) -> None:
        self._backend = backend
        self._waits = waits or ConsensusWaits(backend)
        self._with_deadline = self._waits.deadlines.wait
        self._pacer = ReadPacer()  # for the responses that handlers build themselves

    @cached_property
    def _no_leader_monitor(self) -> NoLeaderMonitor:
        """The monitor that detects a lost leader, so that streams with etcd's require-leader option can fail."""
        return NoLeaderMonitor(self._backend, waits_for_election=True)

    async def authorize(self, request: Message, context: Context) -> None:
        """Check the caller's permissions for the keys and leases of a request.

        Call this before any step that depends on stored data, or whose effects other clients could notice. Only
        validation, which looks at nothing but the request, may come earlier.

        Raises:
            ApiError: If access is denied, or this node cannot catch up with the leader to confirm a denial.
        """
        auth = self._backend.store.auth
        if auth.is_enabled and not auth.permits(context.principal, request):
            await self._authorize_or_catch_up_and_retry(
                lambda: self._backend.store.authorize_in_steps(context.principal, request), context
            )

    async def _authorize_or_catch_up_and_retry(
        self, check: Callable[[], Resumable[None] | None], context: Context
    ) -> None:
        """Run an authorization check. If it fails, catch up with the leader and retry, as the permission may be new.

        Raises:
            ApiError: If access is denied, or catching up fails.
        """
        denial = ""
        for is_last_attempt in (False, True):
            try:
                steps = check()
                if steps is not None:
                    await run_in_slices(steps, context.account)
                return
            except AccessDenied as error:
                if is_last_attempt:
                    raise
                denial = error.message
            except asyncio.CancelledError:
                if denial:  # the first check has failed
                    context.audit_denial(denial)
                raise
            try:
                await self._waits.catch_up(context)
            except BaseException:
                # Record the first check's denial. Otherwise a client could avoid the audit record by disconnecting.
                context.audit_denial(denial)
                raise
            context.check_host(self._backend.store.auth)  # after `auth disable`, anyone would pass the second check

    async def _delete_compacted_rows(self, context: Context, *, and_vacuum: bool = False) -> None:
        """Delete all compacted rows, pausing for other requests.

        If a read in progress still needs some of the rows, wait until that read has finished.
        """
        store = self._backend.store_maintainer

        def try_to_delete_all() -> Resumable[bool]:
            while True:
                has_more = store.collect_garbage(rows_max=_GC_STEP_ROWS)
                if and_vacuum and not has_more:
                    has_more = store.vacuum()
                if not has_more:
                    return True
                if store.is_garbage_collection_blocked:
                    return False
                yield _GC_STEP_ROWS

        while True:
            is_done = await run_in_slices(try_to_delete_all(), context.account)
            if is_done:
                return
            await asyncio.sleep(_GC_RETRY_S)

    async def _build_response(self, build: Callable[[], ResponseT], context: Context) -> ResponseT:
        """Call `build`, add a header to the response, and return the response.

        If memory is short, a large response is discarded, and `build` is called again later.
        """

        def steps() -> Resumable[ResponseT]:
            context.check_policy(self._backend.store.auth)
            response = build()
            response.header.CopyFrom(self._header())
            yield response.ByteSize() // BYTES_PER_WORK_UNIT
            return response

        return await self._pacer.run(steps, context.account)

    def _header(self) -> ResponseHeader:
        return ResponseHeader(revision=self._backend.store.revision, **self._backend.header_fields()._asdict())


def fill_header(backend: Backend, response: ResponseT) -> ResponseT:
    """Add the node's fields to the top-level header. As in etcd, nested headers carry only a revision."""
    header = response.header
    header.cluster_id, header.member_id, header.raft_term = backend.header_fields()
    return response
