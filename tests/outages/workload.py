"""The applications: real clients that make every kind of call all the time, and check the answers."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import Any, Final

from kvclient import AsyncClient, Compacted, KvError
from kvclient._connection.calls import REQUIRE_LEADER
from kvclient._connection.retry import Failure, to_error
from kvproto.etcd.lock_pb2 import LockRequest

from tests.outages.checks import CALL_TIMEOUT_S, LOCK_EXTRA_S, LOCK_TTL_S, Activity, Progress, Violation
from tests.virtual.faulty import FaultyCluster

_LEDGER: Final = "ledger/"
_CLIENTS: Final = 3
_LEASE_TTL_S: Final = 15
_REWRITTEN_KEYS: Final = 10
_LOCK_WAIT_S: Final = 600.0


class Workload:
    """Each client knows all nodes, but tries another one first. Some use a session stream, and some etcd's RPCs.

    Args:
        value_bytes: The size of the values of a few keys that are rewritten three times a second.
    """

    def __init__(self, cluster: FaultyCluster, progress: Progress, rng: Random, *, value_bytes: int) -> None:
        self._cluster, self._progress, self._rng, self._value_bytes = cluster, progress, rng, value_bytes
        self._now = asyncio.get_running_loop().time
        self._ledger: dict[bytes, int] = {}  # the revision of each acknowledged put; no key is written twice
        self._acknowledged_at: dict[int, float] = {}  # by revision
        self._revision = 0  # the highest that a write or a linearizable read has returned
        self._served: dict[int, int] = {}  # the highest revision of each node's serializable reads
        self._clients: list[AsyncClient[bytes]] = []
        self._direct: dict[int, AsyncClient[bytes]] = {}
        self._numbers, self._lock_calls = itertools.count(), itertools.count()
        self._is_lock_held = False

    def add_endpoint(self, endpoint: str) -> None:
        """Tell the clients of a new voter, as an operator must before removing the last node that they know."""
        for client in self._clients:
            client._context.set_endpoints([*client.endpoints, endpoint])

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        node_ids, loops, clients = self._cluster.node_ids, [], []
        first_pipelined = self._rng.randrange(2)
        for i in range(_CLIENTS):
            order, is_pipelined = node_ids[i:] + node_ids[:i], i % 2 == first_pipelined
            name = f"client {i + 1} ({'session' if is_pipelined else 'unary'})"
            client = self._cluster.client(*order, timeout=CALL_TIMEOUT_S, exactly_once=is_pipelined, refresh_members=4)
            clients.append((name, client))
            self._clients.append(client)
            loops += [
                self._repeat("writes", name, self.write, client, pause_s=0.7),
                self._repeat("reads", name, self._read, client, pause_s=1.2),
                self._watch(name, client),
            ]
        recipe, service, renewer, rewriter = (self._rng.choice(clients) for _ in range(4))
        return [
            *loops,
            self._repeat("lock waits", recipe[0], self._lock, recipe[1], pause_s=0.5, extra_s=LOCK_EXTRA_S),
            self._repeat("Lock calls", service[0], self._call_lock, service[1], pause_s=0.5, extra_s=LOCK_EXTRA_S),
            self._renew(*renewer),
            self._repeat("rewrites", rewriter[0], self._rewrite, rewriter[1], pause_s=0.33),
        ]

    async def _repeat(
        self,
        kind: str,
        name: str,
        call: Callable[[AsyncClient[bytes]], Awaitable[None]],
        client: AsyncClient[bytes],
        *,
        pause_s: float,
        extra_s: float = 0.0,
    ) -> None:
        activity, rng = self._progress.track(kind, name, extra_s=extra_s), Random(self._rng.random())
        while True:
            try:
                await call(client)
                self._progress.on_success(activity)
            except KvError as error:
                self._progress.on_error(activity, error)
            await asyncio.sleep(rng.uniform(0, 2 * pause_s) if activity.last_error is None else 0.2)

    # Writes and reads

    async def write(self, client: AsyncClient[bytes]) -> None:
        key, floor = f"{_LEDGER}{next(self._numbers)}".encode(), self._revision
        revision = (await client.put(key, key)).revision
        if revision <= floor or revision in self._acknowledged_at:
            raise Violation("lost write", f"{key!r} got revision {revision}, which was in use")
        self._ledger[key], self._acknowledged_at[revision] = revision, self._now()
        self._revision = max(self._revision, revision)

    async def _rewrite(self, client: AsyncClient[bytes]) -> None:
        await client.put(f"rewritten/{next(self._numbers) % _REWRITTEN_KEYS}", bytes(self._value_bytes))

    async def _read(self, client: AsyncClient[bytes]) -> None:
        floor = self._revision
        revision = (await client.get("none/", prefix=True)).revision
        if revision < floor:
            raise Violation("stale read", f"a linearizable read returned revision {revision} after {floor}")
        self._revision = max(self._revision, revision)

    def direct_client(self, node_id: int) -> AsyncClient[bytes]:
        """Return a client that calls only this node."""
        if node_id not in self._direct:
            self._direct[node_id] = self._cluster.client(node_id, timeout=CALL_TIMEOUT_S, exactly_once=False)
        return self._direct[node_id]

    async def read_serializably(self, node_id: int, *, timeout_s: float) -> None:
        """Check that a node, if it answers, does not go back behind what it has served."""
        floor = self._served.get(node_id, 0)
        with suppress(KvError):
            client = self.direct_client(node_id)
            revision = (await client.get("none/", prefix=True, serializable=True, timeout=timeout_s)).revision
            if revision < floor:
                raise Violation("going back", f"node {node_id} served revision {revision} after {floor}")
            self._served[node_id] = revision

    def forget_served(self, node_id: int) -> None:
        """Allow a node to go back, because its files were damaged."""
        self._served.pop(node_id, None)

    async def check_ledger(self, node_id: int) -> None:
        """Check that a node has every acknowledged write, or raise `KvError` if it does not serve."""
        expected = dict(self._ledger)
        stored = await self.direct_client(node_id).get(_LEDGER, prefix=True)
        found = {kv.key: kv.mod_revision for kv in stored if kv.value == kv.key}
        if lost := expected.items() - found.items():
            raise Violation("lost write", f"node {node_id} lacks {len(lost)} writes, such as {min(lost)}")

    # Watches

    async def _watch(self, name: str, client: AsyncClient[bytes]) -> None:
        activity = self._progress.track("watch", name)
        while True:
            try:
                await self._follow(activity, client)
            except KvError as error:
                self._progress.on_error(activity, error)
                await asyncio.sleep(0 if isinstance(error, Compacted) else 0.2)

    async def _follow(self, activity: Activity, client: AsyncClient[bytes]) -> None:
        """An event counts as a success at the time of its write, so a watch that lags far behind fails too."""
        async with client.watch(_LEDGER, prefix=True) as watch:
            previous = watch.revision
            async for event in watch:
                skipped = [each for each in range(previous + 1, event.revision) if each in self._acknowledged_at]
                if skipped or event.revision <= previous:
                    raise Violation("lost event", f"the {activity.name} went from {previous} to {event.revision}")
                previous = event.revision
                self._progress.on_success(activity, at=self._acknowledged_at.get(event.revision))

    # Leases and locks

    async def _renew(self, name: str, client: AsyncClient[bytes]) -> None:
        lease_id, valid_until = 0, 0.0

        async def renew(client: AsyncClient[bytes]) -> None:
            nonlocal lease_id, valid_until
            began_at = self._now()
            if lease_id and not await client.renew_lease(lease_id):
                if self._now() < valid_until:
                    raise Violation("early expiry", f"a lease ended {valid_until - self._now():.1f} s early")
                lease_id = 0
            lease_id = lease_id or (await client.grant_lease(_LEASE_TTL_S)).lease_id
            valid_until = began_at + _LEASE_TTL_S

        await self._repeat("renewals", name, renew, client, pause_s=1.0)

    async def _lock(self, client: AsyncClient[bytes]) -> None:
        lock = client.lock("lock", ttl=LOCK_TTL_S)
        lock._timeout_s *= 2  # one timeout covers a write and a read, each of which may need most of `CALL_TIMEOUT_S`
        async with lock:
            await self._hold_lock()

    async def _call_lock(self, client: AsyncClient[bytes]) -> None:
        """Wait in the server, as etcd's clients do, at each node in turn. Only a keepalive limits the wait."""
        endpoint = client.endpoints[next(self._lock_calls) % len(client.endpoints)]
        async with client.lease(LOCK_TTL_S) as lease:
            result: Any = await client._connections.pool().open(
                endpoint, "/v3lockpb.Lock/Lock", REQUIRE_LEADER, is_safe_to_retry=True, timeout_s=1, can_fail_over=False
            )
            if not isinstance(result, Failure):
                request = LockRequest(name=b"lock", lease=lease.lease_id)
                result = await result.call(request.SerializeToString(), _LOCK_WAIT_S)
            if isinstance(result, Failure):
                raise to_error(result)
            await self._hold_lock()

    async def _hold_lock(self) -> None:
        """Check that nobody else holds the lock for a while. The client cancels this if it may have lost its lease."""
        if self._is_lock_held:
            raise Violation("second holder", "a client got the lock while another held it")
        self._is_lock_held = True
        try:
            await asyncio.sleep(self._rng.uniform(0.2, 1.2))
        finally:
            self._is_lock_held = False
