"""A client's connections: resolving endpoints, dialing (connecting to) them, and logging in.

Every RPC starts with `ConnectionPool.open`, which adds the auth token. The pool has a `Channel` for each endpoint, and
the channel holds that endpoint's connections. Callers report the outcome with `on_served` or `on_failure`, so that the
channel can back off from a failing endpoint. `patience_s`, the longest pause that a request can afford, limits that
backoff.
"""

import asyncio
import math
import socket
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from google.protobuf.message import DecodeError
from kvcommon.addresses import socket_address
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS

from kvclient._connection.calls import REQUIRE_LEADER
from kvclient._connection.cluster_check import ClusterChecks
from kvclient._connection.context import CONNECT_TIMEOUT_MIN_S, ClientContext
from kvclient._connection.failover import Failover
from kvclient._connection.grpc import Connection
from kvclient._connection.peer_hint import Redirect
from kvclient._connection.retry import (
    AUTH_DISABLED,
    AUTH_FAILED,
    CLOSED_DURING_CALL,
    NO_LEADER,
    Cause,
    Failure,
    is_stale_token,
    to_error,
)
from kvclient._connection.stream import Metadata, Stream
from kvclient.errors import ClientClosed, Code
from kvclient.shared.backoff import (
    BACKGROUND_PATIENCE_S,
    CALLER_PATIENCE_S,
    DialBackoff,
)
from kvclient.shared.clock import monotonic
from kvclient.shared.endpoints import DEFAULT_ENDPOINT, UNIX_SCHEME, is_host_name
from kvclient.shared.outage import Outage
from kvclient.shared.process import Refresher, start_task, unpatched_by_gevent

NEXT_ADDRESS_AFTER_S: Final = 0.25  # RFC 8305's delay between connection attempts to the addresses of one host name
REFRESH_WAIT_S: Final = 0.25  # how long a dial waits for fresh addresses or certificates before it uses the old ones
# How long a dial may go unanswered before a new dial can start. TCP's own retries back off, and would be slow to notice
# that a server is back.
REDIAL_AFTER_S: Final = 1.0
CONNECTIONS_MAX: Final = 256  # per endpoint
LOGIN_TIMEOUT_S: Final = 30.0
WRONG_PASSWORD_PAUSE_S: Final = 1.0  # checking a password is expensive for the server
# When a password is changed, the servers may refuse the old password before the client's password file has the new one.
# For this long, the client treats the refusal as an outage, and keeps retrying its calls. After that, calls fail with
# the authentication error. The wait is limited because the file may never be updated. For example, systemd's
# `LoadCredential=` gives the program a copy of the file, which changes only on a restart.
PASSWORD_ROTATION_S: Final = 60.0
# Sent instead of a token while authentication is off. Once it is on, the node then asks for a login, instead of taking
# the call for one of the user of the client's certificate, or of a proxy's certificate.
_HAS_PASSWORD: Final = (("kvstore-login", "password"),)
_DEFAULT_ENDPOINT_ADVICE: Final = (
    "this is the default address: start kv-server, or name your nodes with the endpoints argument or KV_ENDPOINTS"
)


class Channel:
    """The connections to one endpoint.

    There is usually one connection. Another is opened if the existing connections are at their limit of streams or are
    *draining*, which means that they take no new calls and close once their current calls have ended.

    After a failure, the endpoint is dialed again only when its backoff is over. Until then, a call uses an existing
    connection if there is one, and otherwise immediately gets the most recent failure.
    """

    def __init__(self, endpoint: str, context: ClientContext) -> None:
        self.connections: list[Connection] = []
        self._endpoint = endpoint
        uses_tls = context.uses_tls and not endpoint.startswith(UNIX_SCHEME)
        self._tls = context.credentials if uses_tls else None
        self._context = context

        # Recent failures.
        self._backoff = DialBackoff(context.rng)
        self._last_failure: Failure | None = None  # from the latest dial, or from an RPC since then
        self._suspect: Connection | None = None  # a connection on which an RPC has failed with UNAVAILABLE

        # Dialing.
        self._is_default = context.has_default_endpoints and endpoint == DEFAULT_ENDPOINT
        self._dialing: asyncio.Task[Failure | None] | None = None
        self._addresses: list[tuple[int, Any]] = []  # (family, address) pairs from the latest successful lookup
        self._lookup = Refresher(partial(_look_up, endpoint))
        self._certificate_files = Refresher(context.credentials.read_files)
        self._last_address: Any = None  # the address of the latest successful dial
        self._is_closed = False

    @property
    def awaits_leader(self) -> bool:
        """Whether this channel is connected to a node that has reported that it has no leader."""
        has_no_leader = self._last_failure is not None and self._last_failure.message.startswith(NO_LEADER)
        return has_no_leader and self._usable() is not None

    async def connect(self, timeout_s: float, *, deadline: float, patience_s: float) -> Connection | Failure:
        """Return a usable connection, or a failure.

        If the event loop is busy and runs late, the delay does not count against `timeout_s`. `deadline` is a hard
        limit. After a timeout, the connection attempt continues, so that a later call may use the connection.
        """
        timeout_at = min(deadline, monotonic() + timeout_s)
        while (connection := self._usable()) is None:
            if self._is_closed:
                raise ClientClosed
            if monotonic() >= timeout_at:
                return self._failure("timed out connecting", Cause.CONNECT_TIMEOUT)
            if self._dialing is None or self._dialing.done():
                if self._last_failure is not None and not self._may_dial(patience_s):
                    return self._last_failure
                self._dialing = start_task(self._dial_and_record())
            dialing = self._dialing
            await wait_in_ticks([dialing], timeout_at - monotonic(), deadline=deadline)
            failure = dialing.result() if dialing.done() and not dialing.cancelled() else None
            if failure is not None:
                return failure
        return connection

    def leave_suspect(self, patience_s: float) -> None:
        """Retire the connection on which an RPC has failed with UNAVAILABLE, if the backoff allows a new connection.

        The old connection takes no new calls, and closes once its current calls have ended. If the endpoint is a load
        balancer or has several addresses, the new connection may reach a healthier node.
        """
        if self._suspect is not None and self._may_dial(patience_s):
            self._suspect.drain()
            self._suspect = None

    def on_unavailable(self, connection: Connection, failure: Failure) -> None:
        """Note that an RPC on `connection` has failed with UNAVAILABLE."""
        self._last_failure = replace(failure, maybe_processed=False)
        if connection.is_draining:
            return
        self._suspect = connection
        # `leave_suspect` replaces this connection once the backoff allows a new connection. If there are other
        # endpoints to try, delay that by starting the backoff now. The failure may be due to a short election, and the
        # connection will then work again without being replaced.
        if len(self._context.endpoints) > 1 and not self._backoff.is_active:
            self._backoff.start_interval(monotonic())

    def on_served(self) -> bool:
        """Note that the endpoint has served a call, and forget its failures and its backoff.

        Return whether this is the first success since the last connection attempt or failure.
        """
        if self._last_failure is None and not self._backoff.is_active:
            return False
        self._backoff.reset()
        self._last_failure = None
        self._suspect = None
        return True

    def close(self) -> "list[asyncio.Task[Any]]":
        """Close all connections, and return the tasks that will finish shortly."""
        self._is_closed = True
        for connection in self.connections:
            connection.close(CLOSED_DURING_CALL, Cause.CLIENT_CLOSED)

        tasks: list[asyncio.Task[Any]] = []
        if self._dialing is not None and not self._dialing.done():
            self._dialing.cancel()
            tasks.append(self._dialing)
        tasks += self._lookup.cancel()
        tasks += self._certificate_files.cancel()
        tasks += [connection.task for connection in self.connections]
        return tasks

    def _usable(self) -> Connection | None:
        for connection in self.connections:
            if connection.is_usable:
                return connection
        return None

    def _may_dial(self, patience_s: float) -> bool:
        return self._backoff.is_over(
            monotonic(),
            patience_s=patience_s,
            endpoint_count=len(self._context.endpoints),
            is_connected=self._usable() is not None,
        )

    async def _dial_and_record(self) -> Failure | None:
        """Try to connect, and return the result of `_dial`.

        Also record the outcome in `_last_failure`. Until the backoff allows another attempt, `connect` returns that
        failure to calls that find no usable connection.
        """
        self._backoff.start_interval(monotonic())
        failure = await self._dial()
        if failure is not None and self._is_default and failure.cause is not Cause.TLS_HANDSHAKE:
            failure = replace(failure, message=f"{failure.message}; {_DEFAULT_ENDPOINT_ADVICE}")
        self._last_failure = failure

        is_unanswered = not all(connection.handshake.done() for connection in self.connections)
        is_redirected = any(connection.peer_hint.redirect for connection in self.connections)
        if failure is None and is_unanswered and not is_redirected:
            self._last_failure = self._failure("timed out connecting", Cause.CONNECT_TIMEOUT)
        return failure

    async def _dial(self) -> Failure | None:
        """Try to connect to each address in turn, without cancelling the attempts that are still running.

        Returns:
            None if an attempt has succeeded, if a node has redirected an attempt from its peer port to its client port,
            or if no attempt has failed yet. Otherwise the failure of one attempt, preferably a TLS failure.
        """
        redirects = self._take_redirects()
        self.connections = [connection for connection in self.connections if not connection.task.done()]
        if len(self.connections) >= CONNECTIONS_MAX:
            return self._failure(f"all {CONNECTIONS_MAX} connections are at their limit of concurrent calls")

        try:
            addresses = [(each.family, each.address) for each in redirects] or await self._resolve()
        except (OSError, UnicodeError) as error:
            return self._failure(f"cannot resolve the host name: {error}")
        await self._refresh_certificates()

        attempts = []
        for family, address in addresses:
            token = next((each.process_token for each in redirects if each.address == address), None)
            attempt = Connection(self._endpoint, family, address, self._tls, self._context.check_connection, token)
            attempts.append(attempt)
            self.connections.append(attempt)
            handshakes = [connection.handshake for connection in self.connections if not connection.handshake.done()]
            timeout_s = REDIAL_AFTER_S if len(attempts) == len(addresses) else NEXT_ADDRESS_AFTER_S
            await wait_in_ticks(handshakes, timeout_s)

            winner = self._usable()
            if winner is not None:
                self._last_address = winner.address
                self._abandon_handshakes()
                return None
            if any(attempt.peer_hint.redirect for attempt in attempts):
                return None

        failures = [attempt.failure for attempt in attempts if attempt.failure]
        return max(failures, key=lambda failure: failure.cause is Cause.TLS_HANDSHAKE, default=None)

    async def _refresh_certificates(self) -> None:
        if self._tls is None:
            return
        contents = await self._certificate_files.result(REFRESH_WAIT_S)
        if contents is not None:
            self._tls.reload_if_changed(contents)

    def _abandon_handshakes(self) -> None:
        """Close the connections that are still being set up."""
        for connection in self.connections:
            if not connection.handshake.done():
                connection.drain()

    def _take_redirects(self) -> list[Redirect]:
        """Return and clear the addresses to which this client has been redirected.

        If a client connects to a node's peer port, the node redirects it to the client port. Each redirect is used only
        once, because a node's client port may change when the node restarts.
        """
        return [redirect for connection in self.connections if (redirect := connection.peer_hint.take_redirect())]

    async def _resolve(self) -> list[tuple[int, Any]]:
        """Return the endpoint's (family, address) pairs, starting after the one that was used last."""
        if self._endpoint.startswith(UNIX_SCHEME):
            return [(socket.AF_UNIX, self._endpoint.removeprefix(UNIX_SCHEME))]
        host, port = socket_address(self._endpoint)
        if not is_host_name(self._endpoint):
            return [(socket.AF_INET6 if ":" in host else socket.AF_INET, (host, port))]

        wait_s = REFRESH_WAIT_S if self._addresses else None
        try:
            fresh_addresses = await self._lookup.result(wait_s)
            self._addresses = fresh_addresses or self._addresses
        except OSError:
            if not self._addresses:  # otherwise keep using the previous addresses during a DNS outage
                raise
        first = self._choose_first_address()
        return self._addresses[first:] + self._addresses[:first]

    def _choose_first_address(self) -> int:
        """Return the index of the address to dial first."""
        if self._addresses and self._last_address is None:
            # On the first dial, pick a random address, so that clients spread over all addresses of the host name. Stay
            # within the address family that the resolver prefers.
            preferred_family, _ = self._addresses[0]
            indexes = [index for index, (family, _) in enumerate(self._addresses) if family == preferred_family]
            return self._context.shuffled(indexes)[0]

        for index, (_, address) in enumerate(self._addresses):
            if address == self._last_address:
                return index + 1
        return 0

    def _failure(self, message: str, cause: Cause = Cause.OTHER) -> Failure:
        return Failure(Code.UNAVAILABLE, message, self._endpoint, maybe_processed=False, cause=cause)


class _OutdatedPassword(NamedTuple):
    """A password, read from a file, that the servers used to accept and now refuse."""

    failure: Failure  # what calls get instead of a login
    since: float  # when the first refused login was sent
    send_again_at: float  # until then, the client only rereads the password file


class ConnectionPool:
    """Starts authenticated RPCs on any endpoint. Bound to one event loop in one process."""

    def __init__(self, context: ClientContext) -> None:
        self.loop = asyncio.get_running_loop()
        self.channels: dict[str, Channel] = {}
        self.is_closed = False
        self.context = context
        self.checks = ClusterChecks(context)
        self._token = None if context.credentials.user else ""  # None if a login is needed; empty if no token is needed
        self._asked: WeakSet[Connection] = WeakSet()  # the connections on which a login has been answered
        self._login: asyncio.Task[Failure | None] | None = None
        self._next_login_at = 0.0
        self._outdated_password: _OutdatedPassword | None = None
        self._password_file = Refresher(context.credentials.read_password_again)
        # When an endpoint recovers, this future receives that endpoint. An endpoint *recovers* when it serves its first
        # request after a dial or a failure. `pause` waits for the future, so that requests can retry early.
        self._recovery: asyncio.Future[str] = self.loop.create_future()
        self._outage = Outage("use the cluster")
        self._retrying: set[Failover] = set()  # the background requests between `on_retry` and `on_retries_ended`

    async def open(
        self,
        endpoint: str,
        method: str,
        metadata: Metadata,
        *,
        is_safe_to_retry: bool,
        timeout_s: float = math.inf,
        can_fail_over: bool = True,
        checks_cluster: bool = False,
        patience_s: float | None = None,
        on_message: Callable[[bytes], None] | None = None,
    ) -> Stream[Connection] | Failure:
        """Start an RPC on `endpoint`, connecting and logging in first if necessary.

        Args:
            is_safe_to_retry: Whether the caller may start the RPC again.
            timeout_s: The time limit for connecting and logging in.
            can_fail_over: Whether the caller can try another endpoint. If so, this method may give up before
                `timeout_s`.
            checks_cluster: Whether to make sure first that the endpoint's cluster has not lost data. That may need a
                leader.
            patience_s: The upper limit on the endpoint's backoff. Pass None if an application is waiting for the
                result.
            on_message: If given, it is called with each response, and the caller does not read the responses from the
                stream.

        Returns:
            The stream, or a failure that occurred before anything was sent.

        Raises:
            ClientClosed: If the pool is closed.
            RequestRejected: If a test would reach a real cluster.
        """
        self.context.require_test_cluster()
        deadline = monotonic() + timeout_s
        connect_timeout_s = timeout_s
        login_deadline = deadline
        if can_fail_over:
            connect_timeout_s = self.context.connect_timeout_s
            login_deadline = min(deadline, monotonic() + self.context.login_wait_s)
        else:
            # This call has no other endpoint to try, so ignore the backoff. The call should connect again instead of
            # reporting an earlier call's failure.
            patience_s = 0.0

        while True:
            connection = await self._connect(endpoint, connect_timeout_s, deadline=deadline, patience_s=patience_s)
            if isinstance(connection, Failure):
                return connection
            credentials = self.context.credentials
            if self._token == "" and credentials.user and credentials.cert and connection not in self._asked:
                # Authentication was off at the last login, but may be on by now. A client normally learns of that when
                # a request without a token is refused. This client also has a certificate, so etcd, which ignores
                # `_HAS_PASSWORD`, would run the request as the certificate's user instead of as `credentials.user`. So
                # log in again on each new connection.
                self._token = None
            if self._token is not None:
                token: Metadata = ()
                if self._token:
                    token = (("token", self._token),)
                elif credentials.user:
                    token = _HAS_PASSWORD
                if not checks_cluster or self.checks.has_passed(connection):
                    metadata = (*metadata, *token)
                    return connection.open(method, metadata, is_safe_to_retry=is_safe_to_retry, on_message=on_message)
                # If the RPC would be rejected without a leader, the check is too, so an outage costs no extra requests.
                leader = tuple(header for header in metadata if header in REQUIRE_LEADER)
                failure = await self._check_cluster(connection, (*token, *leader), deadline)
                if failure is not None:
                    return failure
                continue

            login = self._shared_login(connection)
            await asyncio.wait([login], timeout=login_deadline - monotonic())
            if not login.done():
                message = "timed out logging in"
                return Failure(Code.UNAVAILABLE, message, endpoint, maybe_processed=False, cause=Cause.CONNECT_TIMEOUT)
            failure = login.result()
            if failure is not None:
                return replace(failure, maybe_processed=False)

    async def _check_cluster(self, connection: Connection, metadata: Metadata, deadline: float) -> Failure | None:
        timeout_s = min(self.context.stall_timeout_s, deadline - monotonic())
        failure = await self.checks.check_connection(connection, metadata, timeout_s, on_failure=self.on_failure)
        channel = self.channels[connection.endpoint]
        if self.checks.is_refused(connection):
            channel.on_served()  # so that an earlier failure, such as an election, does not retire the connection
        elif failure is not None and failure.cause is Cause.CLUSTER_BEHIND:
            # The endpoint may be a load balancer, and a new connection may reach a node of the right cluster.
            channel.on_unavailable(connection, failure)
        return failure

    def on_failure(self, stream: Stream[Connection], failure: Failure) -> Failure:
        """Note that an RPC has failed. Return `failure`, made retryable if a login or a cluster check may help."""
        if failure.new_cluster_id:
            return self.checks.check_new_cluster_id(stream.connection, failure)
        if self.context.credentials.user and is_stale_token(failure):
            rejected_token = dict(stream.metadata).get("token", "")
            if rejected_token == self._token:
                self._token = None
            # The server did not act on the request, so a retry is as safe as if it had never been sent.
            return replace(failure, code=Code.UNAVAILABLE, maybe_processed=False)
        if failure.code is Code.UNAVAILABLE:
            self.channels[stream.connection.endpoint].on_unavailable(stream.connection, failure)
        return failure

    def on_served(self, endpoint: str) -> None:
        """Note that `endpoint` has served a request that needs a leader.

        If the endpoint was in backoff, the backoff ends, and the requests that wait in `pause` are woken.
        """
        has_recovered = self.channels[endpoint].on_served()
        if has_recovered:
            self._recovery.set_result(endpoint)
            self._recovery = self.loop.create_future()
        if not self._retrying:
            self._outage.on_success()

    def on_retry(self, failover: Failover, failure: Failure) -> None:
        """Note that a background request will be retried. If the retries go on for long, log their cause."""
        self._retrying.add(failover)
        self._outage.on_failure(to_error(failure))

    def on_retries_ended(self, failover: Failover) -> None:
        """Note that a request has succeeded or given up. An outage is not over while any request is still retrying."""
        self._retrying.discard(failover)

    async def pause(self, duration_s: float, failover: Failover) -> None:
        """Wait between two attempts.

        If another request finds a working endpoint in the meantime, stop waiting early and move `failover` to that
        endpoint.
        """
        recovery = self._recovery
        # This first part of the pause is never cut short. Suppose that two requests keep succeeding and then failing,
        # like watches that a server accepts and at once cancels. Each success would end the other request's pause, so
        # without a minimum both would retry in a tight loop.
        await asyncio.sleep(min(duration_s, CALLER_PATIENCE_S))
        if duration_s > CALLER_PATIENCE_S:
            await asyncio.wait([recovery], timeout=duration_s - CALLER_PATIENCE_S)
            if recovery.done():
                failover.move_to(recovery.result())

    async def close(self) -> None:
        """Fail all RPCs and close all connections."""
        self.is_closed = True
        tasks: list[asyncio.Task[Any]] = [*self._password_file.cancel(), *self.checks.tasks]
        for channel in self.channels.values():
            tasks += channel.close()
        if self._login is not None:
            tasks.append(self._login)
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _connect(
        self, endpoint: str, timeout_s: float, *, deadline: float, patience_s: float | None
    ) -> Connection | Failure:
        channel = self._channel(endpoint)
        channel.leave_suspect(BACKGROUND_PATIENCE_S if patience_s is None else patience_s)
        if patience_s is None:
            # An application is waiting, so an endpoint that has failed is normally dialed again after only a short
            # backoff. The exception is if the client is connected to a node that has reported that it has no leader.
            # That node will serve again once a leader is elected. Dialing the other endpoints is then not urgent, so
            # allow a longer backoff.
            awaits_leader = any(other.awaits_leader for other in self.channels.values())
            patience_s = BACKGROUND_PATIENCE_S if awaits_leader else CALLER_PATIENCE_S
        return await channel.connect(timeout_s, deadline=deadline, patience_s=patience_s)

    def _channel(self, endpoint: str) -> Channel:
        if self.is_closed:
            raise ClientClosed
        if endpoint not in self.channels:
            self.channels[endpoint] = Channel(endpoint, self.context)
        return self.channels[endpoint]

    def _shared_login(self, connection: Connection) -> "asyncio.Task[Failure | None]":
        """Return the task that logs in, which all calls share, whatever their deadlines.

        Start a new login unless a login is still running, or the client is pausing after a wrong password.
        """
        if self._login is not None:
            is_pausing = monotonic() < self._next_login_at  # after a wrong password
            if is_pausing or not self._login.done():
                return self._login
        if self._outdated_password and monotonic() < self._outdated_password.send_again_at:
            self._login = start_task(self._on_wrong_password(self._outdated_password.failure))
            return self._login
        stream = connection.open(PATHS["Auth/Authenticate"], REQUIRE_LEADER, is_safe_to_retry=True)
        self._login = start_task(self._log_in(stream, connection.endpoint))
        return self._login

    async def _log_in(self, stream: Stream[Connection], endpoint: str) -> Failure | None:
        """Log in and store the token.

        Returns:
            None if the login succeeded, if the server needs no login, or if the password was rejected but the password
            file has a new one to try. Otherwise the failure.
        """
        credentials = self.context.credentials
        request = rpc.AuthenticateRequest(name=credentials.user, password=credentials.password)
        sent_at = monotonic()
        response = await stream.call(request.SerializeToString(), LOGIN_TIMEOUT_S)
        if isinstance(response, bytes):
            try:
                self._token = rpc.AuthenticateResponse.FromString(response).token
            except DecodeError as error:
                return Failure(Code.INTERNAL, f"malformed response: {error}", endpoint)
            credentials.has_logged_in = True
            self._asked.add(stream.connection)  # so that `open` does not log in again if the token is empty
        elif response.message.startswith(AUTH_DISABLED) or response.code is Code.UNIMPLEMENTED:
            self._token = ""
            self._asked.add(stream.connection)
        elif response.message.startswith(AUTH_FAILED):
            if credentials.password_file and credentials.has_logged_in:
                response = self._on_outdated_password(response, sent_at)
            return await self._on_wrong_password(response)
        elif response.code in (Code.RESOURCE_EXHAUSTED, Code.DEADLINE_EXCEEDED):  # too many logins at once
            cause = Cause.CONNECT_TIMEOUT if response.code is Code.DEADLINE_EXCEEDED else Cause.OTHER
            return replace(response, code=Code.UNAVAILABLE, cause=cause)
        else:
            return self.on_failure(stream, response)
        self._outdated_password = None
        return None

    def _on_outdated_password(self, refusal: Failure, sent_at: float) -> Failure:
        """Note that the servers now refuse a password that came from a file. Return the failure to report to calls."""
        credentials = self.context.credentials
        advice = (
            f"either the user {credentials.user} was deleted or, more likely, the password was changed; "
            f"write the current password to {credentials.password_file}"
        )
        failure = replace(refusal, message=f"{refusal.message}; {advice}")

        # The password may become valid again, for example if a script deletes the user and adds it again. So the client
        # keeps sending the password. But all of the user's clients do the same, and each attempt is expensive for the
        # server. So back off: pause for as long as has passed since the first refused login was sent, up to
        # `PASSWORD_ROTATION_S`. That gives attempts after about 1, 2, 4 and 8 s. The elapsed time includes the waits
        # for the server's answers, so the clients of an overloaded server pause for longer.
        now = monotonic()
        since = self._outdated_password.since if self._outdated_password else sent_at
        send_again_at = now + min(now - since, PASSWORD_ROTATION_S)

        rotation_ends_at = since + PASSWORD_ROTATION_S
        if now < rotation_ends_at:
            # The password is probably being rotated. The server and the password file cannot be updated at the same
            # instant, so they disagree for a while. Report that as UNAVAILABLE, so that calls are retried as in an
            # outage.
            failure = replace(failure, code=Code.UNAVAILABLE, cause=Cause.PASSWORD_OUTDATED)
            send_again_at = min(send_again_at, rotation_ends_at)
        self._outdated_password = _OutdatedPassword(failure, since, send_again_at)
        return failure

    async def _on_wrong_password(self, failure: Failure) -> Failure | None:
        """Reread the password file. If it has a new password, adopt it and return None. Otherwise return `failure`."""
        credentials = self.context.credentials
        password = await self._password_file.result(REFRESH_WAIT_S) if credentials.password_file else None
        if password and password != credentials.password:
            credentials.password = password
            self._outdated_password = None
            return None
        self._next_login_at = monotonic() + WRONG_PASSWORD_PAUSE_S
        return failure


async def wait_in_ticks(
    futures: "Collection[asyncio.Future[Any]]",
    timeout_s: float,
    *,
    deadline: float = math.inf,
    tick_s: float = CONNECT_TIMEOUT_MIN_S,
) -> None:
    """Wait for the first of `futures`, without counting the time by which the event loop runs late.

    A handshake takes many iterations of the loop, so it is slow in a busy process. If the client mistook that delay for
    a slow server, it would connect to other servers too, and become busier still.

    The wait is therefore split into ticks of `tick_s`. Each tick counts as only `tick_s` against `timeout_s`, however
    late the tick really ends. `deadline` is a hard limit.
    """
    while timeout_s > 0 and monotonic() < deadline:
        wait_s = min(tick_s, timeout_s, deadline - monotonic())
        finished, _ = await asyncio.wait(futures, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        if finished:
            return
        timeout_s -= wait_s


def _look_up(endpoint: str) -> list[tuple[int, Any]]:
    """Resolve the endpoint's host name to unique (family, address) pairs. This call blocks."""
    getaddrinfo = unpatched_by_gevent("socket", "getaddrinfo")
    records = getaddrinfo(*socket_address(endpoint), socket.AF_UNSPEC, socket.SOCK_STREAM)
    addresses = [(family, address) for family, *_, address in records]
    return list(dict.fromkeys(addresses))


def timeout_header(timeout_s: float) -> tuple[str, str]:
    """Return the header that tells the server when to give up.

    The timeout is rounded up to whole seconds, so that the value repeats and HTTP/2's header compression (HPACK) can
    reuse it.
    """
    return ("grpc-timeout", f"{math.ceil(timeout_s)}S")
