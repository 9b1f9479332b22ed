"""Storage quotas for folders, through kvstore's Quotas service."""

from typing import Any

from google.protobuf.message import Message
from kvproto import quotas_pb2
from kvproto.methods import PATHS, message_classes

from kvclient._connection.calls import Call
from kvclient._connection.manager import ConnectionManager
from kvclient.errors import Unsupported
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text, to_bytes
from kvclient.model.quotas import LIMIT_MAX, Quota, QuotaList, to_bytes_max, warn_if_oversubscribed
from kvclient.shared.clock import monotonic, remaining_s


def _parse_quota(message: quotas_pb2.Quota) -> Quota:
    return Quota(
        prefix=message.prefix,
        bytes_max=message.bytes_max,
        keys_max=message.keys_max,
        live_bytes=message.live_bytes,
        history_bytes=message.history_bytes,
        keys=message.keys,
    )


class AsyncQuotas:
    """The asyncio version of `Quotas`, available as `AsyncClient.quotas`."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections

    async def set(
        self,
        prefix: Text,
        *,
        bytes_max: int | str | None = None,
        keys_max: int | None = None,
        timeout: Duration | None = None,
    ) -> Quota:
        """Limit the keys that begin with `prefix`, such as `shop/`, and return the quota with its present use.

        A limit that you leave out stays as it is. A limit may be lower than the present use; no key is deleted then. If
        the quotas add up to the store's quota or more, a warning is logged. This call needs the root role.

        Args:
            bytes_max: A number of bytes, or a size such as `"64MiB"`. A new quota needs this limit.
            keys_max: The number of keys that may exist at a time; 0 for no limit.

        Raises:
            InvalidArgument: If the quota is new and `bytes_max` is missing.
            RequestRejected: If `prefix` is empty or overlaps another quota, or if an upgrade is not finalized yet.
        """
        if bytes_max is None and keys_max is None:
            raise TypeError("give bytes_max, keys_max or both")
        if keys_max is not None and not 0 <= keys_max <= LIMIT_MAX:
            raise ValueError(f"keys_max must be from 1 to {LIMIT_MAX}, or 0 for no limit, not {keys_max}")
        size_bytes = None if bytes_max is None else to_bytes_max(bytes_max)
        request = quotas_pb2.QuotaSetRequest(prefix=to_bytes(prefix), bytes_max=size_bytes, keys_max=keys_max)
        deadline = monotonic() + self._connections.context.timeout_or_default(timeout)

        # List the other quotas first, so that this call cannot fail after it has set the quota.
        listing = await self._call("QuotaList", quotas_pb2.QuotaListRequest(), timeout, is_read=True)
        others_bytes = sum(quota.bytes_max for quota in listing.quotas if quota.prefix != request.prefix)

        response = await self._call("QuotaSet", request, remaining_s(deadline, monotonic()), is_read=False)
        total_bytes = others_bytes + response.quota.bytes_max
        warn_if_oversubscribed(total_bytes, store_bytes_max=listing.store_bytes_max)
        return _parse_quota(response.quota)

    async def remove(self, prefix: Text, *, timeout: Duration | None = None) -> bool:
        """Remove the quota of exactly this prefix, and return whether there was one. This call needs the root role."""
        request = quotas_pb2.QuotaRemoveRequest(prefix=to_bytes(prefix))
        response = await self._call("QuotaRemove", request, timeout, is_read=False)
        return bool(response.removed)

    async def list(self, *, serializable: bool = False, timeout: Duration | None = None) -> QuotaList:
        """List the quotas of the folders in which this user may write, with their present use.

        Args:
            serializable: Return the list that the answering node has locally, which needs no quorum but may be stale.
        """
        request = quotas_pb2.QuotaListRequest(serializable=serializable)
        response = await self._call("QuotaList", request, timeout, is_read=True, needs_leader=not serializable)
        return QuotaList(tuple(map(_parse_quota, response.quotas)), response.store_bytes_max)

    async def _call(
        self, name: str, request: Message, timeout: Duration | None, *, is_read: bool, needs_leader: bool = True
    ) -> Any:
        """Call the Quotas method `name`, and return its protobuf response."""
        method = f"Quotas/{name}"
        _, response_class = message_classes(method)
        call = Call(PATHS[method], request, response_class, lambda response: response, is_read, needs_leader)
        try:
            return await self._connections.run_unary(call, timeout)
        except Unsupported as error:
            message = (
                "this server is etcd or an older release of kvstore, and has no quotas for folders; "
                "upgrade all nodes of kvstore, then run kv-client finalize-upgrade"
            )
            raise Unsupported(code=error.code, message=message, endpoint=error.endpoint) from None
