"""Plans against a model that runs one change at a time on a dictionary, on kvstore and etcd.

Other clients write, run plans and compact between any two requests of a plan. The plan must then be refused, or have
the model's result on the state just before its revision.
"""

import asyncio
import random
from contextlib import suppress
from typing import NamedTuple

import pytest
from kvclient import AsyncClient, Compacted
from kvclient.errors import KeyHasLease, PlanConflict

from tests.seeds import seeds
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

FOLDER = b"a/"
KEYS = [b"a/", b"a/1", b"a/1\0", b"a/2", b"a/3"]  # includes the first possible key, and two with none between them
VALUES = [b"", b"x"]


class Entry(NamedTuple):
    value: bytes
    is_leased: bool = False


def run_alone(state, wanted, keys):
    """Return `state` after `keys` have got their `wanted` entries. A key with a lease in either stays as it is."""
    result = dict(state)
    for key in keys:
        if not any(entry and entry.is_leased for entry in (state.get(key), wanted.get(key))):
            result[key] = wanted.get(key)
    return {key: entry for key, entry in result.items() if entry}


def value_of(entry):
    return entry and entry.value


class World:
    """Makes random changes, and records the state at each revision."""

    def __init__(self, client, lease, seed):
        self.client = client
        self.lease = lease
        self.rng = random.Random(seed)
        self.states = {1: {}}
        self.compacted = 1
        self.written_plans = 0

    @property
    def revision(self):
        return max(self.states)

    async def record(self):
        found = await self.client.get(FOLDER, prefix=True)
        assert found.revision <= self.revision + 1, "a change takes one revision"
        self.states[found.revision] = {kv.key: Entry(kv.value, bool(kv.lease)) for kv in found}

    async def write(self):
        key = self.rng.choice([*KEYS, b"b"])
        if self.rng.random() < 0.3:
            await self.client.delete(key)
        else:
            await self.client.put(key, self.rng.choice(VALUES), lease=self.rng.choice([None, None, self.lease]))
        await self.record()

    async def compact(self):
        if self.compacted < self.revision:
            self.compacted = self.rng.randint(self.compacted + 1, self.revision)
            await self.client.maintenance.compact(self.compacted)

    async def interfere(self):
        choice = self.rng.random()
        if choice < 0.25:
            await self.write()
        elif choice < 0.35:
            await self.put_many(self.client)
        elif choice < 0.37:
            await self.compact()

    async def put_many(self, client):
        values = {key: self.rng.choice(VALUES) for key in self.rng.sample(KEYS, self.rng.randint(1, 4))}
        wanted = {key: Entry(value) for key, value in values.items()}
        if self.rng.random() < 0.5:
            await self.check(client.put_many(values), wanted, values, named=values, refusals=(Compacted, KeyHasLease))
        else:
            await self.check(client.put_many(values, prune=FOLDER), wanted, KEYS, named=values)

    async def roll_back(self, client):
        revision = self.rng.randint(max(1, self.compacted - 3), self.revision)
        await self.check(client.rollback(FOLDER, revision, prefix=True), self.states[revision], KEYS)

    async def check(self, call, wanted, keys, named=(), refusals=(Compacted, KeyHasLease, PlanConflict)):
        start = self.revision
        plan = None
        with suppress(*refusals):
            plan = await call
        end = self.revision
        await self.record()
        if plan is None or plan.revision is None:
            assert self.revision == end, "nothing was written"
        if plan is None:
            return
        assert start <= plan.base_revision <= end
        before = self.states[plan.base_revision]
        after = self.states[plan.revision or plan.base_revision]
        assert after == run_alone(before, wanted, keys)
        assert [after[key] for key in named] == [wanted[key] for key in named]
        assert_shows(plan, before, after)
        self.written_plans += plan.revision is not None


def assert_shows(plan, before, after):
    pairs = {key: (value_of(before.get(key)), value_of(after.get(key))) for key in KEYS}
    shown = {item.key: (value_of(item.old), value_of(item.new)) for item in plan.differences}
    assert shown == {key: (old, new) for key, (old, new) in pairs.items() if old != new}


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([1, 2], "parity"))
async def test_concurrent_plans_run_as_if_alone_or_are_refused(endpoint, seed, monkeypatch):
    async with (
        AsyncClient(endpoint, timeout=WAIT_S) as other,
        AsyncClient(endpoint, timeout=WAIT_S, exactly_once=False) as client,  # so that every request is unary
    ):
        world = World(other, await other.grant_lease(600), seed)
        send = client._connections.run_unary

        async def interfere_and_send(*arguments, **options):
            await world.interfere()
            return await send(*arguments, **options)

        monkeypatch.setattr(client._connections, "run_unary", interfere_and_send)
        for _ in range(100):
            await world.put_many(client)
            await world.roll_back(client)
        assert world.written_plans > 50


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([1], "parity"))
async def test_rollback_gives_the_earlier_state_or_is_refused(endpoint, seed):
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        world = World(client, await client.grant_lease(600), seed)
        while world.revision < 30:
            await world.write()
            await asyncio.sleep(0.002)  # gives each revision its own millisecond
        moments = {revision: revision for revision in world.states}
        moments |= {change.time: change.revision async for change in client.history("", prefix=True) if change.time}
        now = world.states[world.revision]
        for compacted in range(3, 31):
            await client.maintenance.compact(compacted)
            kept = {kv.key: kv.mod_revision for kv in await client.get(FOLDER, prefix=True, revision=compacted)}
            nearby = {moment: revision for moment, revision in moments.items() if 0 <= compacted - revision <= 3}
            for moment, revision in nearby.items():
                key = world.rng.choice(KEYS)
                for keys, oldest in (([key], kept.get(key, compacted)), (KEYS, compacted)):
                    try:
                        plan = await client.rollback(keys[0], moment, prefix=keys is KEYS, dry_run=True)
                    except Compacted:
                        assert revision < oldest
                    else:
                        assert_shows(plan, now, run_alone(now, world.states[revision], keys))
