"""`Quotas`, the blocking twin of `AsyncQuotas`."""

from kvclient.api.quotas import AsyncQuotas
from kvclient.blocking._base import Blocking
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text
from kvclient.model.quotas import Quota, QuotaList


class Quotas(Blocking[AsyncQuotas]):
    """Storage quotas for folders, available as `Client.quotas`. A write that exceeds one raises `QuotaExceeded`.

    A prefix is taken as it is: it gets neither a final `/` nor the prefix of a namespace. On etcd, each method raises
    `Unsupported`. Timeouts and other errors are as for `Client`.
    """

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def set(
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
        return self._run(self._inner.set(prefix, bytes_max=bytes_max, keys_max=keys_max, timeout=timeout))

    def remove(self, prefix: Text, *, timeout: Duration | None = None) -> bool:
        """Remove the quota of exactly this prefix, and return whether there was one. This call needs the root role."""
        return self._run(self._inner.remove(prefix, timeout=timeout))

    def list(self, *, serializable: bool = False, timeout: Duration | None = None) -> QuotaList:
        """List the quotas of the folders in which this user may write, with their present use.

        Args:
            serializable: Return the list that the answering node has locally, which needs no quorum but may be stale.
        """
        return self._run(self._inner.list(serializable=serializable, timeout=timeout))
