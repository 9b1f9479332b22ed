"""The requests that keep a lease: renewals, and checks that the key of a lock or a member is still attached to it.

The renewals of a lease share one stream, and a read of the key accompanies each of them. The members of groups, of
which there can be thousands, replace those reads with a watch on the connection of the renewals. Locks cannot afford
that: a node that has stopped applying writes still passes renewals on, while its watches are silent.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress

from google.protobuf.message import DecodeError
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection.backoff import BACKGROUND_PATIENCE_S, CALLER_PATIENCE_S
from kvclient._connection.calls import REQUIRE_LEADER, Call, range_
from kvclient._connection.grpc import Connection, Metadata, Stream
from kvclient._connection.manager import ConnectionManager
from kvclient._connection.pool import ConnectionPool
from kvclient._connection.retry import Failure
from kvclient._connection.unary import Answer, UnaryCall
from kvclient.api.watch import WatchCursor
from kvclient.errors import KvError
from kvclient.model.keys import single_key
from kvclient.model.results import KeyValue


async def renew_once(connections: ConnectionManager, lease_id: int, timeout_s: float, *, cluster_id: int) -> int:
    """Renew a lease for a caller that is waiting. Return its TTL in seconds, or 0 if it does not exist."""
    # A unary call would end its side of the stream, upon which etcd's gRPC proxy drops the renewal.
    with closing(Renewer(connections, lease_id)) as renewer:
        return await renewer.renew(timeout_s, cluster_id=cluster_id, patience_s=CALLER_PATIENCE_S)


def _keep_alive_call(lease_id: int) -> Call[int]:
    """Build one exchange of a LeaseKeepAlive stream. It counts as a read because it is safe to repeat."""
    request = rpc.LeaseKeepAliveRequest(ID=lease_id)
    method = PATHS["Lease/LeaseKeepAlive"]
    return Call(method, request, rpc.LeaseKeepAliveResponse, lambda response: response.TTL, is_read=True)


class Renewer:
    """Renews one lease on demand, and keeps the stream of the latest renewal for the next."""

    def __init__(self, connections: ConnectionManager, lease_id: int) -> None:
        self._connections = connections
        self._call = _keep_alive_call(lease_id)
        self._stream: Stream | None = None

    @property
    def connection(self) -> Connection | None:
        """The connection of the stream that is kept, or None if there is none."""
        return self._stream.connection if self._stream is not None and self._stream.is_reusable else None

    async def renew(self, timeout_s: float, *, cluster_id: int, patience_s: float) -> int:
        """Return the lease's TTL in seconds, or 0 if it does not exist. Raises `KvError` as any read does."""
        pool = self._connections.pool()
        renewal = _Renewal(pool, self._call, timeout_s, cluster_id=cluster_id, patience_s=patience_s, kept=self._stream)
        started_at = pool.loop.time()
        answer = await renewal.run()
        # etcd's gRPC proxy answers only a stream's first request at once, and the others at a slower pace of its own.
        is_falling_behind = answer.stream is self._stream and pool.loop.time() - started_at > timeout_s / 2
        self._stream = answer.stream
        # Streams are not kept on a crowded connection, or thousands of leases would use up the client's connections.
        if is_falling_behind or answer.stream.connection.is_crowded:
            self.close()
        return answer.result

    def close(self) -> None:
        """End the stream. A later renewal opens another."""
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None


class _Renewal(UnaryCall[int]):
    """A call that uses the `kept` stream if it can, and leaves open only the stream on which it is answered."""

    def __init__(
        self,
        pool: ConnectionPool,
        call: Call[int],
        timeout_s: float,
        *,
        cluster_id: int,
        patience_s: float,
        kept: Stream | None,
    ) -> None:
        super().__init__(pool, call, timeout_s, cluster_id=cluster_id, patience_s=patience_s)
        self._longest_pause_s = patience_s
        self._kept = kept

    async def run(self) -> Answer[int]:
        try:
            answer = await super().run()
            self._streams.remove(answer.stream)
            return answer
        finally:
            for stream in filter(None, [self._kept, *self._streams]):
                stream.cancel()

    async def _prepare_retry(self, failure: Failure) -> None:
        # However late the cluster returns, every endpoint gets another turn before the lease runs out.
        self._patience_s = min(self._longest_pause_s, self._left_s() / len(self._context.endpoints))
        await super()._prepare_retry(failure)

    async def _open(self, endpoint: str, *, can_fail_over: bool) -> Stream | Failure:
        kept = self._kept
        if kept is None or not kept.is_reusable or kept.connection.endpoint != endpoint:
            return await super()._open(endpoint, can_fail_over=can_fail_over)
        self._kept = None
        return kept

    def _metadata(self) -> Metadata:
        return [header for header in super()._metadata() if header[0] != "grpc-timeout"]  # the stream outlives the call

    async def _exchange(self, stream: Stream) -> bytes | Failure:
        return await stream.exchange(self._call.request.SerializeToString(), self._left_s())


class KeyMonitor:
    """Reports the versions of a lease's key to `on_version`, with None for a key that does not exist."""

    def __init__(
        self,
        connections: ConnectionManager,
        renewer: Renewer,
        key: bytes,
        *,
        cluster_id: int,
        timeout_s: float,
        may_watch: bool,
        on_version: Callable[[KeyValue | None], None],
    ) -> None:
        self._connections = connections
        self._renewer = renewer
        self._key_range = single_key(key)
        self._cluster_id = cluster_id
        self._timeout_s = timeout_s
        self._may_watch = may_watch
        self._on_version = on_version
        self._task: asyncio.Task[None] | None = None
        self._watched_on: Connection | None = None

    def before_renewal(self) -> None:
        """Start reading the key, unless it is being read or watched.

        The renewal does not wait for the read, which a long command or a slow disk can hold up for longer than the TTL.
        """
        if not self._connections.is_running(self._task):
            self._restart()

    def after_renewal(self) -> None:
        """Read the key if the renewal had to leave the connection of the watch, which may have missed a change."""
        if self._watched_on is not None and self._watched_on is not self._renewer.connection:
            self._restart()

    def close(self) -> None:
        """Stop reading and watching."""
        self._watched_on = None
        if self._task is not None:
            self._task.cancel()

    def _restart(self) -> None:
        self.close()
        self._task = self._connections.spawn(self._read_and_watch())

    async def _read_and_watch(self) -> None:
        with suppress(KvError, DecodeError, asyncio.CancelledError):  # the next renewal starts this again
            revision = await self._read()
            connection = self._renewer.connection
            if not self._may_watch or connection is None or connection.is_crowded:
                return
            await self._watch(connection.endpoint, start_revision=revision + 1)
            self._watched_on = None
            await self._read()  # the node may have been behind for a while before it ended the watch

    async def _read(self) -> int:
        """Report the key's current version, and return the store's revision."""
        found = await self._connections.run_unary(
            range_(self._key_range), self._timeout_s, cluster_id=self._cluster_id, patience_s=BACKGROUND_PATIENCE_S
        )
        self._on_version(next(iter(found), None))
        return found.revision

    async def _watch(self, endpoint: str, *, start_revision: int) -> None:
        """Report changes until the stream ends. Unlike other watches, this one is not resumed elsewhere."""
        pool = self._connections.pool()
        stream = await pool.open(endpoint, PATHS["Watch/Watch"], REQUIRE_LEADER, is_safe_to_retry=True)
        if isinstance(stream, Failure):
            return
        self._watched_on = stream.connection
        stream.awaits_data = False  # the renewals test the connection
        cursor = WatchCursor(self._key_range, start_revision=start_revision, prev_kv=False)
        with stream:
            stream.send(cursor.request())
            while isinstance(payload := await stream.read(), bytes):
                events = cursor.advance(rpc.WatchResponse.FromString(payload), endpoint=endpoint)
                if isinstance(events, Failure):
                    return
                for event in events:
                    self._on_version(event.kv)
