"""The single calls about leases, for whoever keeps the books himself. ``client.lease(ttl)`` does it for most."""

from kvclient.background import Runner
from kvclient.core import Core
from kvclient.leasing import calls
from kvclient.results import LeaseStatus

__all__ = ["AsyncLeases", "Leases"]


class AsyncLeases:
    """``client.leases``. Every method raises a ``KvError``; a lease that must exist and does not is ``NotFound``."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def grant(self, ttl: int, *, lease_id: int = 0, timeout: float | None = None) -> LeaseStatus:
        """A new lease of at least ``ttl`` seconds that nobody keeps alive; under this id, if one is given."""
        return await self._core.run_alone(calls.grant(ttl, lease_id=lease_id), timeout)

    async def revoke(self, lease_id: int, *, timeout: float | None = None) -> int:
        """End a lease and delete its keys. Returns the revision at which that happened."""
        return await self._core.run_alone(calls.revoke(lease_id), timeout)

    async def keep_alive(self, lease_id: int, *, timeout: float | None = None) -> int:
        """Renew the lease once. Returns how many seconds it has left now; 0 if there is no such lease."""
        return await self._core.run_alone(calls.keep_alive(lease_id), timeout, cluster_id=self._core.shell.cluster.id)

    async def time_to_live(
        self, lease_id: int, *, keys: bool = False, timeout: float | None = None
    ) -> LeaseStatus | None:
        """How long the lease has left, and with ``keys`` which keys end with it; None if there is no such lease."""
        return await self._core.run_alone(calls.time_to_live(lease_id, keys=keys), timeout)

    async def all(self, *, timeout: float | None = None) -> tuple[int, ...]:
        """The ids of all leases."""
        return await self._core.run_alone(calls.all_leases(), timeout)


class Leases:
    """``client.leases``. Every method raises a ``KvError``; a lease that must exist and does not is ``NotFound``."""

    def __init__(self, leases: AsyncLeases, run: Runner) -> None:
        self._leases = leases
        self._run = run

    def grant(self, ttl: int, *, lease_id: int = 0, timeout: float | None = None) -> LeaseStatus:
        """A new lease of at least ``ttl`` seconds that nobody keeps alive; under this id, if one is given."""
        return self._run(self._leases.grant(ttl, lease_id=lease_id, timeout=timeout))

    def revoke(self, lease_id: int, *, timeout: float | None = None) -> int:
        """End a lease and delete its keys. Returns the revision at which that happened."""
        return self._run(self._leases.revoke(lease_id, timeout=timeout))

    def keep_alive(self, lease_id: int, *, timeout: float | None = None) -> int:
        """Renew the lease once. Returns how many seconds it has left now; 0 if there is no such lease."""
        return self._run(self._leases.keep_alive(lease_id, timeout=timeout))

    def time_to_live(self, lease_id: int, *, keys: bool = False, timeout: float | None = None) -> LeaseStatus | None:
        """How long the lease has left, and with ``keys`` which keys end with it; None if there is no such lease."""
        return self._run(self._leases.time_to_live(lease_id, keys=keys, timeout=timeout))

    def all(self, *, timeout: float | None = None) -> tuple[int, ...]:
        """The ids of all leases."""
        return self._run(self._leases.all(timeout=timeout))
