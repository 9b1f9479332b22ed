"""The interface between the frontend, which serves the client port, and the API's handlers.

`kvstore.api.registry` describes each RPC as a `Method`. For each call, the frontend looks up the method, creates a
`Context`, and passes the decoded request and that context to the method's handler.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Any, Final, NamedTuple, Protocol

from google.protobuf.message import Message
from kvproto.methods import PATHS
from kvproto.status import Code

from kvstore.api.errors import DENIAL_MESSAGES, ApiError, OtherHostDenied
from kvstore.callers import UNMETERED, Account
from kvstore.state.auth.access_control import ANONYMOUS, Auth, PermissionDenied

READ_ONLY_PATHS: Final = (
    PATHS["KV/Range"],
    PATHS["KV/RangeStream"],
    PATHS["Watch/Watch"],
    PATHS["Lease/LeaseTimeToLive"],
    PATHS["Lease/LeaseLeases"],
    PATHS["Cluster/MemberList"],
    PATHS["Maintenance/Status"],
    PATHS["Maintenance/Hash"],
    PATHS["Maintenance/HashKV"],
    PATHS["Maintenance/Snapshot"],
    PATHS["Quotas/QuotaList"],
)
"""RPCs that never write.

When a node refuses any other RPC with `NotReady`, the error's text adds that no write was proposed. While the node is
starting, a Go client gets a different text for such an RPC, which makes it retry on another endpoint. Only the error's
text depends on this list, so the list need not be complete.
"""


class Policy(Enum):
    """Who may call a method while authentication is enabled."""

    PUBLIC = auto()
    """Anyone who can connect."""
    USER = auto()
    """Any authenticated user. To access keys, the user also needs a permission for those keys."""
    LOCAL_USER = auto()
    """Like `USER`, but the call does not wait until the node has caught up after its start.

    The login is therefore checked against a state that may be stale. So a method with this policy must reveal no more
    than the metrics, which anyone can read without a login.
    """
    USER_OR_PEER = auto()
    """Any authenticated user, or a node that presents its peer TLS certificate, as it does to join the cluster."""
    ROOT = auto()
    """Users with the root role."""


class Caller(NamedTuple):
    """The identity of a client, as far as its connection shows it."""

    address: str = ""  # host:port
    common_name: str = ""  # from a verified client certificate
    has_server_certificate: bool = False  # the client's certificate also allows server use, as a node's does
    # The client is served only while authentication is enabled. That is so if it connects from another host without a
    # certificate, to a node whose operator has not chosen to admit everyone.
    needs_auth: bool = False
    # The client is served without a certificate only because it connects from the node's own host.
    is_trusted_as_local: bool = False
    # As in etcd, the certificate is a login even for requests that a proxy has forwarded. That is so on a node whose
    # operator has chosen to admit everyone.
    may_lend_certificate: bool = False
    is_forwarded: bool = False  # the call belongs to a client of the proxy that the other fields describe

    def behind_proxy(self) -> "Caller":
        """Return the caller of a request that this client has forwarded, and that may come from any host."""
        return self._replace(needs_auth=self.needs_auth or self.is_trusted_as_local, is_forwarded=True)


@dataclass(slots=True)
class Context:
    """Per-call information that the frontend passes to a handler.

    Attributes:
        timeout_s: The client's timeout.
        metadata: gRPC metadata, with lower-case keys.
        stopping: Completes when the server begins to shut down.
        can_build_response: Returns whether the buffers of unsent responses can take another large response.
        wait_for_buffer: Waits until a session stream's response buffer can take more responses. None for other calls.
        caller: The client's address and certificate.
        account: The account that is charged for the call's time and memory. Start the call's tasks with
            `account.spawn`.
        principal: A number that identifies the user and whether they authenticated by password or by certificate.
        user: That user's name, for the audit log.
        is_user_provisional: Whether the user must be looked up again, because the call has a client certificate and
            began while authentication was off. See `update_user`.
        policy: Who may call the method. It is checked again after the node has caught up with the leader.
        audit: Writes an error message to the audit log. `audit_denial` calls it. The context is passed as an argument,
            because a closure over the context would create a reference cycle that keeps the connection's buffers alive.
        consensus_s: How long the call has waited for replication or for the leader, for the slow-request log.
        parsed_bytes: Returns the estimated memory of a stream's latest request, so that a handler that keeps the
            request can charge that memory to the account.
    """

    timeout_s: float = math.inf
    metadata: Iterable[tuple[str, str | bytes]] = ()
    stopping: "asyncio.Future[None] | None" = None
    can_build_response: Callable[[], bool] = lambda: True
    caller: Caller = Caller()  # noqa: RUF009 - immutable
    account: Account = UNMETERED
    principal: int = ANONYMOUS
    user: str = ""
    is_user_provisional: bool = False
    policy: Policy = Policy.PUBLIC
    audit: Callable[["Context", str, Message | None], None] = lambda _context, _message, _request: None
    consensus_s: float = 0.0
    parsed_bytes: Callable[[], int] = lambda: 0
    wait_for_buffer: Callable[[], Awaitable[None]] | None = None

    def for_request(self) -> "Context":
        """Return a context for the requests within this stream. It omits the stream's timeout, metadata and policy."""
        return Context(
            caller=self.caller,
            account=self.account,
            principal=self.principal,
            user=self.user,
            is_user_provisional=self.is_user_provisional,
            audit=self.audit,
        )

    def certificate_user(self) -> str:
        """Return the name of the user that the connection's certificate logs this call in as, or an empty string.

        The certificate is no login if the call says that it belongs to someone else: to the client of a proxy, or to
        the user of a password. kvclient says the latter while it has no token, because authentication was off.
        """
        caller = self.caller
        if not caller.common_name or (caller.is_forwarded and not caller.may_lend_certificate):
            return ""
        return "" if ("kvstore-login", "password") in self.metadata else caller.common_name

    def update_user(self, auth: Auth) -> None:
        """Look up the user of the client's certificate again, if `is_user_provisional` is set.

        That flag means that the call began while authentication was off. The certificate's user may not have existed at
        that time, and may have been added since.

        Once a lookup finds the user while authentication is on, the call is bound to that user and there are no more
        lookups. If the user is deleted later, the call fails.

        Raises:
            PermissionDenied: If authentication is on, and no user has the certificate's common name.
        """
        if not self.is_user_provisional:
            return
        user = auth.users.get(self.caller.common_name)
        if user is not None:
            self.principal = user.id
            self.user = user.name
            self.is_user_provisional = not auth.is_enabled
        elif auth.is_enabled:
            raise PermissionDenied

    def check_host(self, auth: Auth) -> None:
        """Raise `OtherHostDenied` if the caller may be served only with authentication, and authentication is off."""
        # A joining node needs the member list, and cannot present its certificate to a port that asks for none.
        if self.caller.needs_auth and not auth.is_enabled and self.policy is not Policy.USER_OR_PEER:
            raise OtherHostDenied

    def check_policy(self, auth: Auth) -> None:
        """Raise `ApiError` unless `auth` still lets the caller use the method."""
        # `check_host` and `update_user` make these tests too, but testing here saves two function calls on every read.
        if self.caller.needs_auth:
            self.check_host(auth)
        if self.is_user_provisional:
            self.update_user(auth)
        if self.policy is Policy.ROOT:
            auth.check_root(self.principal)
        elif self.policy is not Policy.PUBLIC:
            auth.permissions(self.principal)  # raises without a valid login

    def audit_denial(self, message: str, request: Message | None = None) -> None:
        """Write an error to the audit log if it is a denial. `request` defaults to the call's request.

        Use this for a denial that the handler does not raise as an exception. If the handler raises the denial,
        `AuthInterceptor` records it.
        """
        if message in DENIAL_MESSAGES:
            self.audit(self, message, request)

    @property
    def cluster_id(self) -> int:
        """The cluster id that the client requires in the call's metadata, or 0 if any cluster will do.

        Raises:
            ApiError: If the metadata value is not hexadecimal.
        """
        for key, value in self.metadata:
            if key == "kvstore-cluster-id":
                try:
                    return int(value, 16)
                except ValueError:
                    text = f"kvstore: metadata {key} must be hexadecimal, got {value[:32]!r}"
                    raise ApiError(Code.INVALID_ARGUMENT, text) from None
        return 0

    @property
    def requires_leader(self) -> bool:
        """Whether the client set etcd's require-leader option, and so wants an error if no leader gets elected.

        As in etcd, only the first `hasleader` header counts.
        """
        for key, value in self.metadata:
            if key == "hasleader":
                return value == "true"
        return False

    @property
    def fails_fast(self) -> bool:
        """Whether a client would rather try another node than wait for an election, or for this node to catch up."""
        return ("kvstore-fail-fast", "true") in self.metadata


StreamHandler = Callable[
    [AsyncIterator[Any], Context], AsyncIterator[Message | bytes | list[bytes] | tuple[bytes, ...]]
]
"""Consumes requests and yields responses, or fails by raising `ApiError`.

The handler can yield a message, an encoded message, or a list of byte strings that together form one encoded message.
To send several responses at once, it yields a tuple of encoded messages.
"""

Handler = Callable[[Any, Context], Coroutine[Any, Any, Message | list[bytes]]]
"""Returns the response to a unary request, or the encoded parts of a large response. Fails by raising `ApiError`."""

BatchHandler = Callable[[Sequence[Any], Context], Coroutine[Any, Any, None]]
"""Answers each `kvstore.api.request.Request` of a batch of unary calls that arrived together.

If the handler raises `ApiError`, all unanswered requests get that error.

The annotation uses `Any` instead of `Request`, because importing `Request` here would be circular.
"""


class Authenticator(Protocol):
    """Identifies the caller before a request is decompressed or parsed, so that this work is charged correctly."""

    def identify(self, context: Context) -> bool:
        """Identify the caller from the local state, and charge the connection's time and memory to that caller.

        Return False if the local state does not know the caller.
        """

    async def authenticate(self, method: "Method", context: Context) -> None:
        """Identify the caller, and charge the connection's time and memory to that caller.

        Raises:
            ApiError: If the method requires a login, and the call has no valid login.
        """


@dataclass(frozen=True, slots=True)
class Method:
    """An RPC method at `/package.Service/Name`. It has either a `handler` or a `stream_handler`."""

    path: str
    request_class: type[Message]
    response_class: type[Message]
    _: KW_ONLY
    policy: Policy
    handler: Handler | None = None
    stream_handler: StreamHandler | None = None
    batch_handler: BatchHandler | None = None
    """Serves a batch of unary calls at once. Each call gets the same answer that `handler` would give it."""
    is_multiplexed: bool = False
    """Whether each message of the stream carries many requests, as in the session stream.

    The handler of such a stream drops its references to each message before it waits for the next message.
    """
    ends_without_leader: bool = False
    """Whether the stream fails when the node loses its leader, if the client set etcd's require-leader option.

    This applies even before the client has sent its first message.
    """
    authenticator: Authenticator | None = None
    """Set by `AuthInterceptor.protect`."""

    @property
    def service(self) -> str:
        """The service name, including its package."""
        return self.path.split("/")[1]

    @property
    def name(self) -> str:
        """The method name within its service."""
        return self.path.split("/")[2]
