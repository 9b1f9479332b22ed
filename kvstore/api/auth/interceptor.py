"""The check in front of every handler: identifies the caller, enforces the method's `Policy` and writes the audit log.

`kvstore.api.registry` wraps each method with `AuthInterceptor.protect`. The wrapper sets `Context.principal`, the
number that stands for the caller (see `kvstore.state.auth.access_control`). It also sets `Context.policy`, so that
`ConsensusWaits.wait_for_read_index` can enforce the policy again once the local state is up to date.

Permissions for keys are not checked here, but by the handlers. A handler checks them before it looks at any data. The
permissions are checked a second time against the state that the request reads or changes.

When a node has just started, its state may lack recent changes, even an `auth enable`. The state may even be older than
the state that the node served before it restarted. So, as in etcd, calls wait here until the node has caught up with
the leader for the first time (the rule *Fail closed* in docs/internals/protocol.md). The only calls that do not wait
are public methods, `Status`, the node's liveness probes, and a `MemberList` call from a peer.

While authentication is off, a caller with `Caller.needs_auth` is denied everything but the member list.

A client can set gRPC metadata to require a leader or a particular cluster id. The wrapper enforces these requirements
too.

The frontend calls `identify` and `authenticate` before it parses a request, and so before the wrapper runs. That way,
the right caller is charged for the parsing.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from google.protobuf.message import Message
from kvproto.callers_pb2 import CallerListRequest
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.log_pb2 import LogReadRequest
from kvproto.status import Code

from kvstore.api.auth.audit import AuditLog, Event
from kvstore.api.auth.tokens import TokenProvider, find_token, revocation_of
from kvstore.api.backend import Backend
from kvstore.api.base import Service
from kvstore.api.errors import DENIAL_MESSAGES, ApiError, NoLeader, NotProposed, NotReady
from kvstore.api.method import READ_ONLY_PATHS, Context, Method, Policy
from kvstore.api.metrics import UNARY_PATHS
from kvstore.api.request import Request
from kvstore.api.waits import NO_LEADER_DELAY_S, ConsensusWaits, NoLeaderMonitor
from kvstore.callers import Account
from kvstore.replica.membership.changes import format_nodes
from kvstore.state.auth.access_control import (
    ANONYMOUS,
    INTERNAL_PRINCIPAL,
    AccessDenied,
    InvalidToken,
    PermissionDenied,
)

# Programs poll with these requests every second. Recording each poll would push all other records out of the audit log.
# So a poll is not recorded if it has the same method, principal and outcome as the previous poll on its connection.
_POLLS: Final = (LogReadRequest, CallerListRequest)


class AuthInterceptor(Service):
    """Wraps the handlers of RPC methods, so that the same checks apply over gRPC and JSON."""

    def __init__(self, backend: Backend, tokens: TokenProvider, audit: AuditLog) -> None:
        super().__init__(backend)
        self._tokens = tokens
        self._audit = audit
        # Session streams get their own `ConsensusWaits`, which does not wait out an election. It fails once the node
        # has had no leader for `NO_LEADER_DELAY_S`. kvclient can then repeat the request on another node.
        self._session_waits = ConsensusWaits(backend, leader_guard=NoLeaderMonitor(backend).fail_if_leaderless)
        # The (method name, principal, outcome) of each connection's latest recorded poll.
        self._last_polls: WeakKeyDictionary[Account, tuple[str, int, str]] = WeakKeyDictionary()

    def protect(self, method: Method) -> Method:
        """Return `method` with handlers that enforce its policy."""
        return replace(
            method,
            handler=None if method.handler is None else partial(self._call_unary, method),
            stream_handler=None if method.stream_handler is None else partial(self._call_stream, method),
            batch_handler=None if method.batch_handler is None else partial(self._call_batch, method),
            authenticator=self,
        )

    def identify(self, context: Context) -> bool:
        """Identify the caller from the local state, and charge the connection's time and memory to that caller.

        Return False if the local state does not know the caller.
        """
        if self._backend.store.auth.is_enabled or context.caller.needs_auth:
            try:
                self._identify(Policy.USER, find_token(context), context)
            except AccessDenied:
                return False
        self._log_in(context)
        return True

    async def authenticate(self, method: Method, context: Context) -> None:
        """Identify the caller, and charge the connection's time and memory to that caller.

        Raises:
            ApiError: If the method requires a login, and the call has no valid login.
        """
        if method.policy is Policy.PUBLIC:
            return
        # If the local state says that authentication is off, let the call pass. That is safe even if the local state is
        # stale, because the wrapped handler checks the call again.
        if not self._backend.store.auth.is_enabled and not context.caller.needs_auth:
            context.account.log_in("")
            return
        context.audit = partial(self._record, method)
        # Only the login is checked here. The wrapped handler checks for the root role.
        login_policy = Policy.USER if method.policy is Policy.ROOT else method.policy
        try:
            await self._enforce_policy(method, login_policy, context)
        except ApiError as error:
            if error.message in DENIAL_MESSAGES:
                # A connection that was opened while authentication was off is still charged to its host. Authentication
                # is on now and the login has failed, so treat the connection as anonymous.
                if context.account.caller.kind == "host":
                    context.account.log_out()
                self._record(method, context, error.message)
            raise
        self._log_in(context)

    def _log_in(self, context: Context) -> None:
        """Charge the connection to the identified user or, while authentication is off, to its host."""
        if not self._backend.store.auth.is_enabled and not context.caller.needs_auth:
            context.account.log_in("")
        elif context.user:  # A node that is joining the cluster has no user name, so its connection stays anonymous.
            context.account.log_in(context.user)

    async def _call_unary(self, method: Method, request: Message, context: Context) -> Message | list[bytes]:
        """Check and run a unary call. Write an audit record if it is denied, is a login, or needs the root role."""
        assert method.handler is not None
        policy = method.policy
        # Any user may list alarms, but only root may change them.
        if type(request) is rpc.AlarmRequest and request.action != rpc.AlarmRequest.GET:
            policy = Policy.ROOT
        is_audited = False
        context.audit = lambda context, outcome, _part: self._record(method, context, outcome, request)

        try:
            await self._enforce_policy(method, policy, context)
            is_audited = policy is Policy.ROOT or type(request) is rpc.AuthenticateRequest
            await self._waits.check_leader_and_cluster_id(context)
            response = await method.handler(request, context)
        except BaseException as error:
            outcome = error.message if isinstance(error, ApiError) else "unknown"
            if is_audited or outcome in DENIAL_MESSAGES:
                self._record(method, context, outcome, request)
            raise
        if is_audited:
            self._record(method, context, "ok", request)
        return response

    async def _call_batch(self, method: Method, requests: Sequence[Request[Message]], context: Context) -> None:
        """Check a batch of unary calls and run the batch's handler.

        One check covers the whole batch, because its calls have the same credentials.
        """
        assert method.batch_handler is not None
        assert method.policy is Policy.USER
        context.audit = partial(self._record, method)
        context.policy = method.policy
        try:
            # If `context.principal` is set, the calls' login has already been checked. That is enough here, because the
            # pipeline will authorize each call anyway. The exception is a node that has not caught up with the leader
            # since it started: such a node checks the login again. With `needs_auth`, the login is also checked again,
            # because authentication may have been disabled since, and the pipeline would then permit everything.
            if not context.principal or not self._backend.has_caught_up or context.caller.needs_auth:
                await self._enforce_policy(method, method.policy, context)
            await self._waits.check_leader_and_cluster_id(context)
        except ApiError as error:
            for request in requests:
                request.answer(error)
        else:
            await method.batch_handler(requests, context)

    async def _call_stream(self, method: Method, requests: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:
        """Check and run a stream.

        The login is checked again for each request. If the method needs the root role, the role is checked again before
        each response. A stream whose token has been revoked ends before its next response.
        """
        assert method.stream_handler is not None
        needs_root = method.policy is Policy.ROOT
        context.audit = partial(self._record, method)
        # A session stream must still deliver the results of its writes. Its next request ends it.
        revocation = None if method.is_multiplexed else revocation_of(find_token(context))
        try:
            await self._enforce_policy(method, method.policy, context)
            if needs_root:
                self._record(method, context, "started")
            await self._waits.check_leader_and_cluster_id(context)
            responses = method.stream_handler(self._while_authenticated(requests, context), context)
            async with aclosing(responses):  # type: ignore[type-var] # handlers are generators
                async for response in responses:
                    if revocation in self._backend.store.auth.tokens:
                        raise InvalidToken
                    if needs_root:
                        context.check_policy(self._backend.store.auth)
                    elif context.caller.needs_auth and not method.is_multiplexed:
                        # A watch must end once authentication is disabled. A session stream only answers requests that
                        # have been checked, and its client needs to learn the results of its writes.
                        context.check_host(self._backend.store.auth)
                    yield response
                    # The response is no longer charged to the account, so do not keep it in memory while the stream is
                    # idle.
                    del response
        except ApiError as error:
            context.audit_denial(error.message)
            raise

    async def _while_authenticated(self, requests: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:
        """Yield a stream's requests, and check the caller's login before each of them.

        Raises:
            ApiError: If the login has been revoked, or if `_renew_stream_token` rejects an expired token.
        """
        token = find_token(context)
        async for request in requests:
            auth = self._backend.store.auth
            if auth.is_enabled:
                if context.is_user_provisional:
                    context.update_user(auth)
                    self._log_in(context)
                auth.permissions(context.principal)  # raises if the login was revoked
                if token:
                    self._renew_stream_token(token, request)
            elif context.caller.needs_auth:
                context.check_host(auth)
            yield request
            del request

    def _renew_stream_token(self, token: str, request: Message) -> None:
        """Renew a stream's token.

        Raises:
            ApiError: If the token has expired. On a watch stream, this is raised only if `request` creates a watch.
        """
        principal = self._tokens.validate_and_renew(token)
        if principal is not None:
            return
        if type(request) is not rpc.WatchRequest:
            raise InvalidToken
        # A watch stream stays open after its token has expired. It fails only when the client tries to create another
        # watch.
        if request.HasField("create_request"):
            # On UNAVAILABLE, etcd's Go client logs in again and resumes its watches instead of giving up.
            raise ApiError(Code.UNAVAILABLE, InvalidToken.message)

    async def _enforce_policy(self, method: Method, policy: Policy, context: Context) -> None:
        """Set the context's principal, and raise `ApiError` unless it satisfies the policy."""
        if policy is Policy.PUBLIC:
            return
        if context.principal == INTERNAL_PRINCIPAL:  # the node's own calls
            # A readiness probe sets `fails_fast`, to get the error that a client would get.
            if context.fails_fast and not self._backend.has_caught_up:
                await self._wait_until_caught_up(method, context)
            return
        # Recognize a peer by its certificate. A caller counts as a peer if its certificate allows server use and
        # contains a host or node id, as a node's peer certificate does.
        if policy is Policy.USER_OR_PEER and context.caller.has_server_certificate:
            return
        context.policy = policy
        if not self._backend.has_caught_up and policy is not Policy.LOCAL_USER:
            await self._wait_until_caught_up(method, context)

        token = find_token(context)
        try:
            self._identify(policy, token, context)
        except AccessDenied:
            pass
        else:
            # `_identify` has accepted the call. If the call's token is unknown, it was accepted only because
            # authentication is off in the local state. But this node may be lagging, and may lack the log entry that
            # enabled authentication. A token includes the log position at which it was issued. If this node has not
            # reached that position, catch up and identify the caller again.
            has_unknown_token = token and not context.principal
            if not has_unknown_token or not self._tokens.is_newer_than_local_state(token):
                return
            await self._waits.catch_up(context)
        await self._authorize_or_catch_up_and_retry(lambda: self._identify(policy, token, context), context)

    async def _wait_until_caught_up(self, method: Method, context: Context) -> None:
        """Wait until the node has caught up with the leader for the first time since it started.

        If the wait fails, raise an error that tells the client that a retry is safe.
        """
        if method.is_multiplexed:
            await self._session_waits.catch_up(context)
            return

        await self._waits.check_leader_and_cluster_id(context)
        # Catching up with the log can take longer than a lease's TTL. If there is a leader, a renewal therefore gives
        # up after a short wait, so that the client has time to renew the lease through another node.
        is_renewal = method.request_class is rpc.LeaseKeepAliveRequest
        if context.fails_fast or (is_renewal and self._backend.status().leader is not None):
            context = replace(context, timeout_s=min(context.timeout_s, NO_LEADER_DELAY_S))
        try:
            await self._waits.catch_up(context)
        except (NoLeader, NotProposed):
            # Return a different error, because `NoLeader` would make etcd's Go client give up its watches permanently.
            raise self._not_caught_up_error(method) from None

    def _not_caught_up_error(self, method: Method) -> NotReady:
        """Return the error for a call that timed out while it waited for the node to catch up.

        If there is no leader, the error lists the voters that this node cannot reach.
        """
        status = self._backend.status()
        reason = "this node has not caught up with a leader since it started"
        missing = tuple(voter for voter in self._backend.configuration().voters if voter not in status.connected)
        if status.leader is None and missing:
            reason += (
                f", and cannot reach these voters: {format_nodes(missing)}; start or reconnect them or, if they are "
                "lost, see docs/operate/recover.md#quorum-loss"
            )
        return NotReady(reason, rpc_can_write=method.path not in READ_ONLY_PATHS, is_starting=status.leader is not None)

    def _identify(self, policy: Policy, token: str, context: Context) -> None:
        """Set the principal from the local state, or raise `AccessDenied`. A token overrides a certificate."""
        auth = self._backend.store.auth
        certificate_user = "" if token else context.certificate_user()
        if token:
            principal = self._tokens.validate_and_renew(token) or ANONYMOUS
            user = auth.user_with_principal(principal)
        else:
            user = auth.users.get(certificate_user)
            principal = ANONYMOUS if user is None else user.id
        context.principal = principal
        context.user = "" if user is None else user.name
        context.is_user_provisional = not auth.is_enabled and bool(certificate_user)

        if not auth.is_enabled:
            if context.caller.needs_auth:
                context.check_host(auth)
            return
        if user is None and token:
            raise InvalidToken
        if user is None and certificate_user:
            raise PermissionDenied
        permissions = auth.permissions(principal)  # raises if the caller is anonymous
        if policy is Policy.ROOT and not permissions.is_root:
            raise PermissionDenied

    def _record(self, method: Method, context: Context, outcome: str, request: Message | None = None) -> None:
        """Write an audit record. `outcome` is "ok", "started", "unknown" or the message of an error."""
        event: Event = "denied" if outcome in DENIAL_MESSAGES else "admin"
        if event == "admin" and isinstance(request, _POLLS):
            poll = (method.name, context.principal, outcome)
            if self._last_polls.get(context.account) == poll:
                return
            self._last_polls[context.account] = poll

        user = context.user
        if isinstance(request, rpc.AuthenticateRequest):
            auth = self._backend.store.auth
            if not auth.is_enabled:
                return
            event = "login" if outcome == "ok" else "login_failed"
            # If no user has this name, the name is not recorded. It may be a password that was typed in the wrong
            # place.
            user = request.name if request.name in auth.users else ""
            request = None

        caller = context.caller
        source = {"user": user, "address": caller.address, "certificate": caller.common_name}
        path = UNARY_PATHS.get(type(request), method.path) if method.is_multiplexed else method.path
        _, _, method_name = path.rpartition("/")
        self._audit.record(event, request, method=method_name, outcome=outcome, **source)
