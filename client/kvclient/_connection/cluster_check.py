"""Keeps a client's requests away from a cluster that `ClusterIdentity` refuses.

A replaced cluster is normally reached through a new connection. So once a client knows its cluster, it asks for the
node's status on each new connection, before it sends any request that needs a leader. The status says whether the
cluster was restored. If the node's revision is too low, the node may merely be lagging, so a linearizable read decides.
A client's first connection needs no check.

A proxy can keep a connection open while the cluster behind it is replaced, so responses are checked too. A response
from another cluster is accepted only on a connection whose check has found that cluster.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final
from weakref import WeakKeyDictionary

from google.protobuf.message import DecodeError
from kvproto.etcd.rpc_pb2 import ResponseHeader, StatusResponse

from kvclient._connection import calls
from kvclient._connection.context import ClientContext
from kvclient._connection.grpc import Connection
from kvclient._connection.retry import CONNECTION_FAILURES, Cause, Failure
from kvclient._connection.stream import Metadata, Stream
from kvclient.errors import Code
from kvclient.model.keys import single_key
from kvclient.shared.process import start_task

_CHECK_TIMEOUT_S: Final = 30.0
_NOT_ASKED: Final = 0  # in place of a cluster id: the connection was opened before the client knew its cluster
_NOT_TOLD: Final = -1  # in place of a cluster id: the server does not report its status to this client

_OnFailure = Callable[[Stream[Connection], Failure], Failure]


@dataclass(frozen=True)
class _Probe:
    """Sends the requests of one check."""

    connection: Connection
    metadata: Metadata
    on_failure: _OnFailure

    async def call(self, call: calls.Call[Any]) -> Any:
        """Return the response's protobuf message, or a `Failure`."""
        connection = self.connection
        if not connection.is_usable:
            return connection.failure or Failure(Code.UNAVAILABLE, "the connection is busy", connection.endpoint)
        metadata = dict(self.metadata) | dict(calls.REQUIRE_LEADER if call.needs_leader else ())
        stream = connection.open(call.method, tuple(metadata.items()), is_safe_to_retry=True)
        response = await stream.call(call.request.SerializeToString(), _CHECK_TIMEOUT_S)
        if isinstance(response, Failure):
            return self.on_failure(stream, response)
        try:
            return call.response_class.FromString(response)
        except DecodeError as error:
            return Failure(Code.INTERNAL, f"malformed response: {error}", connection.endpoint)

    async def read_current_header(self, status: StatusResponse) -> ResponseHeader | Failure:
        """Return a header with the cluster's current revision, although the user may be allowed to read no key."""
        if status.release:  # only kvstore reports a release
            response = await self.call(calls.members(with_details=False))
        else:
            # etcd's member list has no revision. But etcd catches up before it checks the permission for a read, so
            # after a denied read, the node's status is current.
            response = await self.call(calls.range_(single_key(b"health"), count_only=True))
            if isinstance(response, Failure) and response.code is Code.PERMISSION_DENIED:
                response = await self.call(calls.status(self.connection.endpoint))
        return response if isinstance(response, Failure) else response.header


class ClusterChecks:
    """Checks the connections of one pool, and the responses that arrive on them."""

    def __init__(self, context: ClientContext) -> None:
        self.tasks: set[asyncio.Task[Failure | None]] = set()
        self._context = context
        self._passed: WeakKeyDictionary[Connection, int] = WeakKeyDictionary()  # the cluster id that each check found
        self._running: WeakKeyDictionary[Connection, asyncio.Task[Failure | None]] = WeakKeyDictionary()
        # Connections to a cluster that has the client's own cluster id, but has lost data. The id cannot be refused,
        # because the right data may come back under it. That takes a restart of the node, and so a new connection.
        self._refused: WeakKeyDictionary[Connection, Failure] = WeakKeyDictionary()

    def has_passed(self, connection: Connection) -> bool:
        """Return whether requests may be sent on `connection`."""
        if not self._context.cluster.id:
            self._passed[connection] = _NOT_ASKED
        return connection in self._passed

    def is_refused(self, connection: Connection) -> bool:
        """Return whether `connection` must stay open, because only the connection identifies a refused cluster."""
        return connection in self._refused

    async def check_connection(
        self, connection: Connection, metadata: Metadata, timeout_s: float, *, on_failure: _OnFailure
    ) -> Failure | None:
        """Return None if `connection` leads to an acceptable cluster. Concurrent callers share one check.

        Args:
            on_failure: `ConnectionPool.on_failure`, which renews a stale auth token and backs off from an endpoint.
        """
        if connection in self._refused:
            return self._refused[connection]
        task = self._running.get(connection)
        if task is None or task.done():
            task = start_task(self._check(_Probe(connection, metadata, on_failure)))
            self._running[connection] = task
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

        await asyncio.wait([task], timeout=timeout_s)
        if task.done():
            failure = task.result()
            return failure and replace(failure, maybe_processed=False)
        # On a slow link, this check may still pass. But a balancer may have sent it to a node that has vanished, so let
        # the next caller start another check.
        self._running.pop(connection, None)
        message = "timed out asking for the node's status"
        return Failure(
            Code.UNAVAILABLE, message, connection.endpoint, maybe_processed=False, cause=Cause.CONNECT_TIMEOUT
        )

    def check_response(
        self, connection: Connection, header: ResponseHeader, *, min_revision: int = 0
    ) -> Failure | None:
        """Return the reason to refuse a response, if any. `ClusterIdentity.find_refusal` explains `min_revision`."""
        failure = self._find_refusal(connection, header, min_revision=min_revision)
        if failure is None and self._needs_check(connection, header.cluster_id):
            message = f"cluster {header.cluster_id:x} has answered, which is not the cluster that this client knows"
            failure = Failure(Code.UNAVAILABLE, message, connection.endpoint, maybe_processed=False)
        if failure is not None:
            self._passed.pop(connection, None)
        return failure

    def check_new_cluster_id(self, connection: Connection, failure: Failure) -> Failure:
        """Return `failure`, in which a server reports another cluster id, if the client may follow that cluster.

        If the connection was not checked against that cluster, return a failure that makes the caller retry, and check
        the connection then.
        """
        if not self._needs_check(connection, failure.new_cluster_id):
            return failure
        self._passed.pop(connection, None)
        return Failure(Code.UNAVAILABLE, failure.message, failure.endpoint, maybe_processed=False)

    def _needs_check(self, connection: Connection, cluster_id: int) -> bool:
        cluster = self._context.cluster
        if cluster_id in (0, cluster.id) or not cluster.revision:
            return False
        return self._passed.get(connection) not in (cluster_id, _NOT_TOLD)

    def _find_refusal(self, connection: Connection, header: ResponseHeader, *, min_revision: int) -> Failure | None:
        context = self._context
        endpoint = connection.endpoint
        if self._refused and connection in self._refused:
            return self._refused[connection]
        if header.cluster_id != context.cluster.id and context.cluster.id and context.may_be_unrelated(endpoint):
            message = "a member advertises this address, but on this machine it belongs to another cluster"
            return Failure(Code.UNAVAILABLE, message, endpoint, maybe_processed=False)
        return context.cluster.find_refusal(
            header.cluster_id, header.revision, endpoint=endpoint, min_revision=min_revision
        )

    async def _check(self, probe: _Probe) -> Failure | None:
        connection = probe.connection
        cluster = self._context.cluster
        seen_revision = cluster.revision
        status = await probe.call(calls.status(connection.endpoint))
        if isinstance(status, Failure):
            if status.code in CONNECTION_FAILURES or status.cause is Cause.CLIENT_CLOSED:
                return status
            self._passed[connection] = _NOT_TOLD
            return None

        if status.origin == StatusResponse.FOUNDED:
            cluster.refuse_unless_own(status.header.cluster_id, endpoint=connection.endpoint)
        header: ResponseHeader | Failure = status.header
        min_revision = 0
        if 0 < status.header.revision < seen_revision:
            header = await probe.read_current_header(status)
            min_revision = seen_revision
        if isinstance(header, Failure):
            return header

        failure = self._find_refusal(connection, header, min_revision=min_revision)
        if failure is None:
            self._passed[connection] = header.cluster_id
            return None
        self._passed.pop(connection, None)
        if header.cluster_id == cluster.id:
            self._refused[connection] = failure
            connection.stays_open = True
        return failure
