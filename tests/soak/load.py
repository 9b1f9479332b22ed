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
from contextlib import suppress
from random import Random

from kvclient import AsyncClient, DeadlineExceeded, KvError, ResourceExhausted, Unavailable
from kvclient.types import Event

from kvstore.sim.linearizability.history import Recorder
from kvstore.sim.linearizability.model import Action, Delete, KeyValue, Put, Range, Response
from tests.e2e.mixed_load import RandomOperations, send_and_record
from tests.soak.cluster import NODE_IDS, PASSWORD, SoakCluster, retry_until_true
from tests.waiting import WAIT_S

_TICK_S = 0.25  # each client starts one operation per tick, all at the same moment so that they conflict
_LEASE_TTL_S = 3
_LEASED_PREFIX = b"mixed/leased/"  # the watchers watch "mixed/", which also holds the keys of `RandomOperations`


class SoakLoad:
    """Clients of the user `app`. `counts` tallies operations by outcome, watch events, and leases that have ended."""

    def __init__(self, cluster: SoakCluster) -> None:
        self.recorder = Recorder()
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._is_stopping = False
        self._earliest_deletes: dict[bytes, float] = {}  # by key: the earliest time at which it may be deleted
        self._last_revisions: dict[str, int] = {}  # by watcher: the revision of its last event

    async def run(self) -> None:
        """Run until `stop`, then wait until all leases have ended and the watchers have seen every change."""
        async with asyncio.TaskGroup() as group:
            watchers = [
                group.create_task(self._watch("permanent watcher", events_per_connection=1 << 60)),
                group.create_task(self._watch("reconnecting watcher", events_per_connection=200)),
            ]
            clients = [
                self._read_and_write(i, exactly_once=exactly_once) for i in NODE_IDS for exactly_once in (False, True)
            ]
            await asyncio.wait([group.create_task(client) for client in (*clients, self._use_leases())])

            async def is_complete() -> bool:
                leased = await client.get(_LEASED_PREFIX, prefix=True)
                return not leased.count and set(self._last_revisions.values()) == {leased.revision}

            async with self._cluster.connect("app") as client:
                await retry_until_true(is_complete)
            for watcher in watchers:
                watcher.cancel()

    def stop(self) -> None:
        self._is_stopping = True

    def _connect(self, first: int, **options: object) -> AsyncClient:
        """Return a client of all nodes that tries the node `first` before the others."""
        return self._cluster.connect("app", sorted(NODE_IDS, key=lambda i: i != first), **options)

    async def _read_and_write(self, node_id: int, *, exactly_once: bool) -> None:
        """Send random operations.

        A pipelined client uses kvstore's streaming API and fails over. Otherwise the client uses etcd's unary RPCs
        with a password, and stays with its node even during a partition.
        """
        name = f"{'pipelined' if exactly_once else 'unary'}{node_id}"
        rng, operations = Random(name), RandomOperations(self.recorder, name, value_bytes=256)
        while not self._is_stopping:
            async with (
                self._connect(node_id)
                if exactly_once
                else self._cluster.connect("app", [node_id], exactly_once=False, user="app", password=PASSWORD)
            ) as client:
                for _ in range(rng.randrange(100, 400)):
                    await asyncio.sleep(_TICK_S - time.monotonic() % _TICK_S)
                    if self._is_stopping:
                        return
                    outcome = await operations.send_next(client)
                    self.counts["ok" if isinstance(outcome, Response) else type(outcome).__name__.lower()] += 1

    async def _use_leases(self) -> None:
        """Attach a new key to each lease and renew it once. Revoke every other lease, and let the rest expire."""
        async with self._connect(first=1) as client:
            for number in itertools.count():
                await asyncio.sleep(1)
                if self._is_stopping:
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
                    self._connect(node_id, timeout=WAIT_S, exactly_once=False) as client,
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
