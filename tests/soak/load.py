"""The clients of the soak test: a steady load of reads, writes, watches and leases, recorded as one history.

The linearizability checker knows only reads and writes, so the rest is recorded in those terms:

- A watch event is recorded as a read of its key at the event's revision. Because events may arrive arbitrarily late,
  that read begins at the start of the test.
- The end of a lease is recorded as a delete of its only key. That delete begins when the lease is revoked, or at the
  earliest time at which it could expire.
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from random import Random

from kvclient import AsyncClient, DeadlineExceeded, KvError, ResourceExhausted, Unavailable
from kvclient.types import Event
from kvsim.linearizability.model import Action, Delete, KeyValue, Put, Range, Response

from tests.e2e.load import MixedLoad, send_and_record
from tests.soak.cluster import NODE_IDS, PASSWORD, SoakCluster
from tests.waiting import WAIT_S

_TICK_S = 0.25  # each client starts one operation per tick, all at the same moment so that they conflict
_LEASE_TTL_S = 3
_LEASED_PREFIX = b"mixed/leased/"  # the watchers watch "mixed/", which also holds the keys of `RandomOperations`


class SoakLoad(MixedLoad):
    """Clients of the user `app`. `counts` tallies watch events, and leases that have ended."""

    def __init__(self, cluster: SoakCluster) -> None:
        super().__init__(cluster, clients_per_node=2, value_bytes=256)
        self.counts: Counter[str] = Counter()
        self._earliest_deletes: dict[bytes, float] = {}  # by key: the earliest time at which it may be deleted
        self._last_revisions: dict[str, int] = {}  # by watcher: the revision of its last event

    async def _run(self) -> None:
        """Run until stopped, then wait until all leases have ended and the watchers have seen every change."""
        async with asyncio.TaskGroup() as group:
            watchers = [
                group.create_task(self._watch("permanent watcher", events_per_connection=1 << 60)),
                group.create_task(self._watch("reconnecting watcher", events_per_connection=200)),
            ]
            await asyncio.wait([group.create_task(super()._run()), group.create_task(self._use_leases())])
            async with asyncio.timeout(WAIT_S), self._connect(1) as client:
                while True:
                    with suppress(KvError):
                        leased = await client.get(_LEASED_PREFIX, prefix=True)
                        if not leased.count and set(self._last_revisions.values()) == {leased.revision}:
                            break
                    await asyncio.sleep(_TICK_S)
            for watcher in watchers:
                watcher.cancel()

    def _connect(self, node_id: int, *, exactly_once: bool = True) -> AsyncClient:
        """Without a session, a client logs in with a password, and stays with its node even during a partition."""
        options = self._cluster.app_options
        if exactly_once:
            return super()._connect(node_id, **options)
        return AsyncClient(
            self._cluster.endpoint(node_id), exactly_once=False, user="app", password=PASSWORD, **options
        )

    def _pauses_s(self, rng: Random) -> Iterator[float]:
        return (_TICK_S - time.monotonic() % _TICK_S for _ in range(rng.randrange(100, 400)))

    async def _use_leases(self) -> None:
        """Attach a new key to each lease and renew it once. Revoke every other lease, and let the rest expire."""
        async with self._connect(1) as client:
            for number in itertools.count():
                await asyncio.sleep(1)
                if self._stop.is_set():
                    return
                key = b"%s%d" % (_LEASED_PREFIX, number)
                with suppress(KvError):
                    self._earliest_deletes[key] = time.monotonic() + _LEASE_TTL_S
                    lease_id = (await client.grant_lease(_LEASE_TTL_S)).lease_id
                    await send_and_record(self.recorder, client, "leases", Put(key, b""), lease=lease_id)
                    await asyncio.sleep(1)
                    renewed_at = time.monotonic()
                    if await client.renew_lease(lease_id):
                        self._earliest_deletes[key] = renewed_at + _LEASE_TTL_S
                    if number % 2:
                        self._earliest_deletes[key] = min(self._earliest_deletes[key], time.monotonic())
                        await client.revoke_lease(lease_id)

    async def _watch(self, name: str, *, events_per_connection: int) -> None:
        self._last_revisions[name] = 1  # the revision of an empty store
        for node_id in itertools.cycle(NODE_IDS):
            with suppress(Unavailable, DeadlineExceeded, ResourceExhausted):
                async with (
                    super()._connect(
                        node_id, timeout=WAIT_S, exactly_once=False, **self._cluster.app_options
                    ) as client,
                    client.watch(
                        "mixed/", prefix=True, start_revision=self._last_revisions[name] + 1, prev_kv=True
                    ) as watch,
                ):
                    for _ in range(events_per_connection):
                        self._record_event(name, await watch.next())

    def _record_event(self, name: str, event: Event) -> None:
        key, kv, revision = event.key, event.kv, event.revision
        # Every revision of this load changes exactly one key.
        assert revision == self._last_revisions[name] + 1, (
            f"the {name} got {event} after revision {self._last_revisions[name]}"
        )
        # Only the first watcher to see a lease's delete records it.
        if kv is None and key.startswith(_LEASED_PREFIX) and revision > max(self._last_revisions.values()):
            assert self._earliest_deletes[key] <= time.monotonic(), f"the lease of {key!r} ended early"
            self._record("leases", Delete(key), Response(revision, count=1), invoked_at=self._earliest_deletes[key])
            self.counts["ended leases"] += 1
        entries = () if kv is None else (KeyValue(key, kv.value, kv.create_revision, kv.mod_revision, kv.version),)
        self._record(name, Range(key), Response(revision, entries), invoked_at=0)
        self._last_revisions[name] = revision
        self.counts["events"] += 1

    def _record(self, name: str, action: Action, response: Response, *, invoked_at: float) -> None:
        operation_id = self.recorder.record_invocation(name, action, at=invoked_at)
        self.recorder.record_return(operation_id, response, at=time.monotonic())
