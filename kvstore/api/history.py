"""The History service, which is kvstore's own addition to etcd's API.

It answers three questions:

- When and by whom was a key changed? This is the change's *stamp*.
- Which revision was current at a given time?
- How much space do the keys under a prefix take, and how much does their history take?

The private methods are generators that yield the cost of each step in work units. `ReadPacer` runs them in slices, so
that a long answer does not hold up other requests.
"""

from typing import Final

from kvproto.etcd.rpc_pb2 import RangeRequest
from kvproto.history_pb2 import (
    RevisionAtRequest,
    RevisionAtResponse,
    StampListRequest,
    StampListResponse,
    UsageRequest,
    UsageResponse,
)
from kvproto.status import Code

from kvstore.api.base import Service
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.state.mvcc.history_scans import Usage
from kvstore.state.mvcc.stamps import describe_ambiguous_time
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable

_CHANGES_MAX: Final = 1000  # the most changes in one StampList request
# The times in the stamps come from the leader, whose clock may be this far ahead of this node's estimate of the time.
_LEADER_AHEAD_MAX_MS: Final = 3000


class HistoryService(Service):
    """Handlers of `kvstore.history.v1.History`."""

    async def stamp_list(self, request: StampListRequest, context: Context) -> StampListResponse:
        """Return the stamp of each requested change. The caller needs permission to read the changed keys."""
        if len(request.changes) > _CHANGES_MAX:
            message = f"asked for {len(request.changes)} stamps; ask for at most {_CHANGES_MAX} at a time"
            raise ApiError(Code.INVALID_ARGUMENT, message)
        for change in request.changes:
            await self.authorize(RangeRequest(key=change.key), context)
        if not request.serializable:
            await self._waits.wait_for_read_index(context)
        return await self._pacer.run(lambda: self._list_stamps(request, context), context.account)

    def _list_stamps(self, request: StampListRequest, context: Context) -> Resumable[StampListResponse]:
        changes = [(change.key, change.revision) for change in request.changes]
        stamps = yield from self._backend.store.stamps_in_steps(context.principal, changes)
        response = StampListResponse(header=self._header(), stamps=[stamp._asdict() for stamp in stamps])
        yield response.ByteSize() // BYTES_PER_WORK_UNIT
        return response

    async def revision_at(self, request: RevisionAtRequest, context: Context) -> RevisionAtResponse:
        """Return the revision that was current at a time, and the period that the retained history covers.

        `request.time_ms` is a Unix time or, with `is_relative`, an offset from now. For a time in the future, the
        response has no revision. If the cluster's clock was once set back, the same time can match several revisions. A
        request for such a time is refused.
        """
        await self._waits.wait_for_read_index(context)
        return await self._pacer.run(lambda: self._find_revision(request), context.account)

    def _find_revision(self, request: RevisionAtRequest) -> Resumable[RevisionAtResponse]:
        store = self._backend.store
        stamps = store.stamps
        clock_ms = self._backend.time_ms()
        origin_ms = clock_ms if request.is_relative else 0
        time_ms = min(origin_ms + request.time_ms, 2**63 - 1)
        # The newest stamp must not count as being in the future, unless the clock has been set back since.
        was_set_back = stamps.time_ms > clock_ms + _LEADER_AHEAD_MAX_MS
        now_ms = clock_ms if was_set_back else max(clock_ms, stamps.time_ms)
        response = RevisionAtResponse(
            header=self._header(),
            time_ms=time_ms,
            oldest_revision=max(store.compacted_revision, 1),
            oldest_time_ms=stamps.oldest_time_ms(),
            now_ms=now_ms,
        )
        if time_ms == clock_ms:  # the present is never ambiguous
            response.revision = store.revision
        elif time_ms <= now_ms:
            response.revision = stamps.revision_at(time_ms) or 0
            # Clients ask for the time 0 only to learn which revisions are available.
            earliest = (yield from store.earliest_revision_in_steps(time_ms, now_ms=now_ms)) if time_ms else None
            if earliest is not None:
                latest = stamps.latest_revision_at(time_ms, now_ms=now_ms)
                raise ApiError(Code.OUT_OF_RANGE, describe_ambiguous_time(earliest, latest))
        return response

    async def usage(self, request: UsageRequest, context: Context) -> UsageResponse:
        """Report the number of keys and bytes for each sub-prefix of the requested prefix, largest first."""
        await self._waits.wait_for_read_index(context)
        return await self._pacer.run(lambda: self._measure_usage(request.prefix), context.account)

    def _measure_usage(self, prefix: bytes) -> Resumable[UsageResponse]:
        usages = yield from self._backend.store.usage_in_steps(prefix)
        response = UsageResponse(header=self._header())
        for name, usage in sorted(usages.items(), key=_total_bytes, reverse=True):
            response.prefixes.add(
                prefix=name, keys=usage.keys, live_bytes=usage.live_bytes, history_bytes=usage.history_bytes
            )
        return response


def _total_bytes(group: tuple[bytes, Usage]) -> int:
    _prefix, usage = group
    return usage.live_bytes + usage.history_bytes
