"""Sends the requests that renew a lease. `KeepAlive` decides when a held lease is due for renewal.

Successive renewals of a lease reuse one LeaseKeepAlive stream, which costs the server less than a new RPC each time. In
all other respects a renewal is a `UnaryCall`, with the same retries and failover. `patience_s` is the longest pause
between two attempts.
"""

from collections.abc import Callable
from contextlib import closing
from typing import Final

from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection.calls import Call
from kvclient._connection.grpc import Connection
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.pool import ConnectionPool
from kvclient._connection.retry import Failure, more_informative_failure
from kvclient._connection.stream import Metadata, Stream
from kvclient._connection.unary import Answer, UnaryCall
from kvclient.shared.backoff import CALLER_PATIENCE_S

# A renewal divides its time among at least this many attempts, each on its own stream, even if the client has only one
# endpoint.
_STREAMS_TO_TRY: Final = 3
# A lease's stream stays open between renewals only if it is on one of the 32 oldest connections to its endpoint. That
# is enough for about 4,000 leases. Keeping more streams open could use up the client's connections.
_KEPT_CONNECTIONS_MAX: Final = 32


async def renew_once(connections: ConnectionManager, lease_id: int, timeout_s: float, *, cluster_id: int) -> int:
    """Renew a lease once, and return its TTL in seconds, or 0 if the lease does not exist.

    This is for a caller that waits for the result, as opposed to the renewals that run in the background.
    """
    # Use a stream even for one renewal. A unary call would half-close its stream, and etcd's gRPC proxy would then drop
    # the renewal.
    with closing(Renewer(connections, lease_id)) as renewer:
        return await renewer.renew(timeout_s, cluster_id=cluster_id, patience_s=CALLER_PATIENCE_S)


def _keep_alive_call(lease_id: int) -> Call[int]:
    """Build the call for one renewal: one request and its response on a LeaseKeepAlive stream.

    The call is marked as a read, because it is safe to repeat.
    """
    request = rpc.LeaseKeepAliveRequest(ID=lease_id)
    method = PATHS["Lease/LeaseKeepAlive"]
    return Call(method, request, rpc.LeaseKeepAliveResponse, lambda response: response.TTL, is_read=True)


class Renewer:
    """Renews one lease on demand. The stream of the latest renewal stays open, for the next renewal to reuse.

    Attributes:
        failure: The most informative failure since the last successful renewal, even if attempts are still going on.
    """

    def __init__(self, connections: ConnectionManager, lease_id: int) -> None:
        self._connections = connections
        self._call = _keep_alive_call(lease_id)
        self._stream: Stream[Connection] | None = None
        self.failure: Failure | None = None

    async def renew(self, timeout_s: float, *, cluster_id: int, patience_s: float) -> int:
        """Renew the lease. Return its TTL in seconds, or 0 if it does not exist. Raise `KvError` on failure."""
        pool = self._connections.pool()
        renewal = _Renewal(
            pool,
            self._call,
            timeout_s,
            cluster_id=cluster_id,
            patience_s=patience_s,
            kept=self._stream,
            on_failure=self._on_failure,
        )
        started_at = pool.loop.time()
        answer = await renewal.run()
        self.failure = None
        elapsed_s = pool.loop.time() - started_at

        # etcd's gRPC proxy answers the first request of a stream at once, but later requests only at its own slower
        # pace. So if a renewal on a reused stream was slow, close the stream. The next renewal will be the first
        # request of a new stream.
        is_falling_behind = self._stream is not None and elapsed_s > timeout_s / 2
        self._stream = answer.stream
        connection = answer.stream.connection
        may_keep = connection in pool.channels[connection.endpoint].connections[:_KEPT_CONNECTIONS_MAX]
        if is_falling_behind or not may_keep:
            self.close()
        return answer.result

    def on_renewed_elsewhere(self) -> None:
        """Forget the last failure, and close the stream, because another stream has renewed the lease."""
        self.failure = None
        self.close()

    def _on_failure(self, failure: Failure) -> None:
        self.failure = more_informative_failure(self.failure, failure)

    def close(self) -> None:
        """Close the stream. A later renewal opens a new stream."""
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None


class _Renewal(UnaryCall[int]):
    """One renewal. It reuses `kept`, the stream of the previous renewal, if that stream is still usable.

    The stream that brings the answer stays open. All other streams are cancelled.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        call: Call[int],
        timeout_s: float,
        *,
        cluster_id: int,
        patience_s: float,
        kept: Stream[Connection] | None,
        on_failure: Callable[[Failure], None],
    ) -> None:
        super().__init__(pool, call, timeout_s, cluster_id=cluster_id, patience_s=patience_s)
        self._longest_pause_s = patience_s
        self._kept = kept
        self._on_failure = on_failure

    async def run(self) -> Answer[int]:
        try:
            answer = await super().run()
            self._streams.remove(answer.stream)
            return answer
        finally:
            for stream in filter(None, [self._kept, *self._streams]):
                stream.cancel()

    def _count_attempts_left(self) -> int:
        # Allow several attempts even with a single endpoint, which may be a load balancer. The balancer can keep an old
        # stream open although the node behind that stream has vanished. A new stream may be routed to another node.
        return max(super()._count_attempts_left(), _STREAMS_TO_TRY - len(self._hedged_attempts))

    async def _prepare_retry(self, failure: Failure) -> None:
        self._on_failure(failure)
        # Shorten the pauses as time runs out, so that there is still time to try every endpoint again before the lease
        # expires, even if the cluster recovers late.
        self._patience_s = min(self._longest_pause_s, self._left_s() / len(self._context.endpoints))
        await super()._prepare_retry(failure)

    async def _open(self, endpoint: str, *, can_fail_over: bool) -> Stream[Connection] | Failure:
        kept = self._kept
        if kept is None or not kept.is_reusable or kept.connection.endpoint != endpoint:
            return await super()._open(endpoint, can_fail_over=can_fail_over)
        self._kept = None
        return kept

    def _metadata(self) -> Metadata:
        # The stream outlives the call, so it must not carry the call's timeout.
        return [(name, value) for name, value in super()._metadata() if name != "grpc-timeout"]

    async def _exchange(self, stream: Stream[Connection]) -> bytes | Failure:
        return await stream.exchange(self._call.request.SerializeToString(), self._left_s())
