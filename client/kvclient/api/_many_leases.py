"""Lets the renewals and key checks of a client with many leases share requests.

A `KeepAlive` renews its lease on a stream of its own, and reads its key with a request of its own. With 2,000 leases of
10 s, that takes most of a processor. Any other work then delays the renewals, which are retried, until leases are lost.

So a client with many leases sends its renewals on one stream, and reads many keys with one transaction. The shared
stream does no retries. If it does not bring an answer soon, each `KeepAlive` falls back on its own stream.
"""

import asyncio
from contextlib import suppress
from typing import Final, Self

from google.protobuf.message import DecodeError
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection.calls import REQUIRE_LEADER, get_many
from kvclient._connection.grpc import Connection
from kvclient._connection.liveness import LIVENESS_TICK_S
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.pool import wait_in_ticks
from kvclient._connection.retry import Failure
from kvclient._connection.stream import Stream
from kvclient.errors import KvError
from kvclient.model.results import RangeResult
from kvclient.model.transaction import TXN_OPERATIONS_MAX
from kvclient.shared.backoff import BACKGROUND_PATIENCE_S
from kvclient.shared.clock import monotonic

# Fewer leases cost little, and do not share requests. Neither way can replace the other:
# - With 300 locks, a renewal and its key check cost the client 1.6 ms of CPU time alone, and 0.7 ms if shared.
# - A lease of 10 s survives answers that take 4.5 s on its own stream. If it tries the shared stream first, it is lost
#   once they take 3.5 s. Giving the shared stream the retries of `renewal` costs a quarter more CPU time.
_LEASES_MIN: Final = 100
_COLLECT_S: Final = 0.05  # how long a key check waits for other checks to join its transaction


class SharedRequests:
    """Counts the leases that a client is renewing, and sends their requests together if the leases are many."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections
        self._lease_count = 0
        self._renewals: _SharedStream | None = None
        self._checks: dict[bytes, asyncio.Future[RangeResult | None]] = {}  # the key checks that are still to be sent

    @classmethod
    def join(cls, connections: ConnectionManager) -> Self:
        """Return the client's instance, and count one more lease until `leave` is called."""
        shared: Self = connections.shared_lease_requests or cls(connections)
        connections.shared_lease_requests = shared
        shared._lease_count += 1
        return shared

    def leave(self) -> None:
        """Stop counting one lease. The last lease closes the shared stream."""
        self._lease_count -= 1
        if self._lease_count:
            return
        if self._connections.shared_lease_requests is self:
            self._connections.shared_lease_requests = None
        if self._renewals is not None:
            self._renewals.close()

    async def renew(self, lease_id: int, left_s: float, *, cluster_id: int) -> int | None:
        """Renew a lease that has `left_s` to live, and return its TTL in seconds, or 0 if the lease does not exist.

        Return None if the caller must renew the lease by itself. At least half of `left_s` then remains.
        """
        if self._lease_count < _LEASES_MIN:
            return None
        if self._renewals is None or not self._renewals.is_usable:
            if self._renewals is not None:
                self._renewals.close()
            self._renewals = _SharedStream(self._connections)
        response = await self._renewals.exchange(lease_id, left_s)
        return response.TTL if response is not None and response.header.cluster_id == cluster_id else None

    async def read(self, key: bytes, timeout_s: float, *, cluster_id: int) -> RangeResult | None:
        """Read `key` linearizably. Return None if the caller must read the key by itself."""
        if self._lease_count < _LEASES_MIN:
            return None
        if not self._checks:
            self._connections.spawn(self._send_checks(self._checks, timeout_s))
        result = self._checks.setdefault(key, asyncio.get_running_loop().create_future())
        if len(self._checks) == TXN_OPERATIONS_MAX:
            self._checks = {}
        await asyncio.wait([result], timeout=timeout_s)
        is_same_cluster = self._connections.context.cluster.id == cluster_id
        return result.result() if result.done() and is_same_cluster else None

    async def _send_checks(self, checks: "dict[bytes, asyncio.Future[RangeResult | None]]", timeout_s: float) -> None:
        results: dict[bytes, object] = {}
        # After a failure, each lease reads its own key, so that one unreadable key does not affect the other keys. No
        # exception may escape, because its traceback would keep the connections from being garbage-collected.
        with suppress(KvError, asyncio.CancelledError):
            try:
                await asyncio.sleep(_COLLECT_S)
            finally:
                if self._checks is checks:
                    self._checks = {}
            call = get_many(list(checks), revision=0, serializable=False)
            txn = await self._connections.run_unary(call, timeout_s, patience_s=BACKGROUND_PATIENCE_S)
            results = dict(zip(checks, txn.results, strict=False))
        for key, future in checks.items():
            result = results.get(key)
            future.set_result(result if isinstance(result, RangeResult) else None)


class _SharedStream:
    """One LeaseKeepAlive stream that carries the renewals of many leases. It ends at the first sign of trouble."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections
        self._stream: Stream[Connection] | None = None
        self._is_closed = False
        self._unanswered: dict[int, asyncio.Future[rpc.LeaseKeepAliveResponse | None]] = {}  # by lease id
        self._task = connections.spawn(self._run())

    @property
    def is_usable(self) -> bool:
        return not self._is_closed and not (self._stream is not None and self._stream.connection.is_draining)

    async def exchange(self, lease_id: int, left_s: float) -> rpc.LeaseKeepAliveResponse | None:
        """Send a renewal, and return its response, or None if no response comes within about a third of `left_s`."""
        if lease_id in self._unanswered:  # the response to that earlier request would prove nothing about this request
            return None
        response = asyncio.get_running_loop().create_future()
        self._unanswered[lease_id] = response
        if self._stream is not None:
            _send_renewal(self._stream, lease_id)
        await wait_in_ticks([response], left_s / 3, deadline=monotonic() + left_s / 2, tick_s=LIVENESS_TICK_S)
        if not response.done():
            self.close()
        result: rpc.LeaseKeepAliveResponse | None = response.result()
        return result

    def close(self) -> None:
        """End the stream, and give each waiting renewal the response None."""
        self._is_closed = True
        if self._task is not asyncio.current_task():
            self._task.cancel()
        while self._unanswered:
            _, response = self._unanswered.popitem()
            response.set_result(None)

    async def _run(self) -> None:
        # No exception may escape, because its traceback would keep the connections from being garbage-collected.
        with suppress(KvError, DecodeError, asyncio.CancelledError):
            stream = await self._connections.pool().open(
                self._connections.context.new_failover().endpoint,
                PATHS["Lease/LeaseKeepAlive"],
                REQUIRE_LEADER,
                is_safe_to_retry=True,
                checks_cluster=True,
                patience_s=BACKGROUND_PATIENCE_S,
            )
            if not isinstance(stream, Failure):
                with stream:
                    self._stream = stream
                    for lease_id in self._unanswered:
                        _send_renewal(stream, lease_id)
                    await self._read_responses(stream)
        self.close()

    async def _read_responses(self, stream: Stream[Connection]) -> None:
        pool = self._connections.pool()
        stream.awaits_data = False  # `exchange` notices a silent server, and an idle stream needs no probes
        while isinstance(payload := await stream.read(), bytes):
            response = rpc.LeaseKeepAliveResponse.FromString(payload)
            if pool.checks.check_response(stream.connection, response.header) is not None:
                return
            if waiting := self._unanswered.pop(response.ID, None):
                waiting.set_result(response)
        if payload is not None:
            pool.on_failure(stream, payload)


def _send_renewal(stream: Stream[Connection], lease_id: int) -> None:
    stream.send(rpc.LeaseKeepAliveRequest(ID=lease_id).SerializeToString())
