"""Three copies of `examples/service.py` go through the events of an ordinary week, in a random order.

After each event, every copy must be running, be listed, have the last good settings and know the one leader.
"""

import asyncio
import random
import shutil
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

import pytest
from kvcli.formats import read_layer
from kvclient import AsyncClient

from examples.service import TTL_S, Service, Settings
from kvstore.admin.restore import restore
from tests.seeds import seeds
from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S, until

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]

NAMES = "abc"
LIMIT = "shop/config/limit"


@dataclass
class Copy:
    client: AsyncClient
    service: Service
    task: asyncio.Task[None]

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)
        await self.client.close()


class Week:
    def __init__(self, cluster: VirtualCluster, seed: int) -> None:
        self.cluster, self.rng, self.operator = cluster, random.Random(seed), cluster.client()
        self.numbers = count(100)
        self.copies: dict[str, Copy] = {}
        self.backups = []
        self.expected_limit = 0

    async def run(self, events: list[str]) -> None:
        try:
            for name in NAMES:
                await self.start(name)
            for event in ["configure", "back_up", *events]:
                print("event:", event)
                await getattr(self, event)()
                await self.check()
        finally:
            for copy in self.copies.values():
                await copy.stop()

    async def start(self, name: str) -> None:
        client = self.cluster.client(timeout=5)
        service = Service(client, name, f"host:{next(self.numbers)}")
        copy = self.copies[name] = Copy(client, service, asyncio.create_task(service.run()))
        await until(lambda: service.peers or copy.task.done())

    async def check(self) -> None:
        stored = await self.operator.get(LIMIT)
        if stored.value.isdigit():
            self.expected_limit = int(stored.value)
        for _ in range(round(WAIT_S)):
            await asyncio.sleep(1)
            for copy in self.copies.values():
                assert not copy.task.done(), copy.task.result()
            with suppress(AssertionError):
                return await self.assert_settled()
        return await self.assert_settled()

    async def assert_settled(self) -> None:
        shop = self.operator.namespace("shop/", values="text")
        addresses = {name: copy.service.address for name, copy in self.copies.items()}
        assert await shop.group("copies").members() == addresses
        assert sum(bool(kv.lease) for kv in await self.operator.get("shop/leader/", prefix=True)) == len(NAMES)
        leader = (await shop.election("leader").leader()).value
        assert leader in self.copies
        for name, copy in self.copies.items():
            service = copy.service
            assert (service.peers, service.settings.value) == (addresses, Settings("Hej", self.expected_limit))
            assert (service.leader, service.is_leading) == (leader, name == leader)

    # Events

    async def deploy(self) -> None:
        if not (await self.operator.get(LIMIT)).value.isdigit():
            with pytest.raises(ValueError, match=r"invalid literal|cannot decode"):
                await Service(self.operator, "refused", "").run()
            await self.configure()
        for name in self.rng.sample(NAMES, len(NAMES)):
            old = self.copies[name]
            if self.rng.random() < 0.5:  # otherwise the two overlap
                await old.stop()
            await self.start(name)
            await old.stop()

    async def configure(self) -> None:
        file = b"{greeting: Hej, limit: %d}" % next(self.numbers)
        await self.operator.put_many(read_layer(file, "yaml", b"shop/config/").values)

    async def mistype(self) -> None:
        await self.operator.put(LIMIT, self.rng.choice([b"1O", b"", b"\xff"]))

    async def edit_member(self) -> None:
        await self.operator.put(f"shop/copies/{self.rng.choice(NAMES)}", self.rng.choice(["host:1", b"\xff"]))

    async def edit_leader(self) -> None:
        await self.operator.put((await self.operator.election("shop/leader").leader()).key, "nobody")

    async def add_stray_keys(self) -> None:
        await self.operator.put("shop/copies/note", b"not UTF-8: \xff", ttl=self.rng.choice([None, 3600]))
        await self.operator.put("shop/leader/note", b"not UTF-8: \xff")

    async def delete_keys(self) -> None:
        await self.operator.delete(self.rng.choice(["shop/copies/", "shop/leader/"]), prefix=True)

    async def outage(self) -> None:
        await self.operator.delete((await self.operator.election("shop/leader").leader()).key)
        await self.cluster.kill(1)
        await asyncio.sleep(12)
        await self.cluster.restart(1)

    async def compact(self) -> None:
        """Discard a change before the copies have reconnected."""
        await self.cluster.restart(1)
        await self.configure()
        await self.operator.maintenance.compact((await self.operator.put("other", "")).revision)

    async def back_up(self) -> None:
        self.backups.append(self.cluster.data_dir / f"backup-{next(self.numbers)}")
        await self.operator.maintenance.snapshot(self.backups[-1])

    async def forget_older_backups(self) -> None:
        del self.backups[:-1]

    async def restore(self) -> None:
        await self.cluster.kill(1)
        shutil.rmtree(self.cluster.node_dir(1))
        restore(self.rng.choice(self.backups), self.cluster.node_dir(1))
        await asyncio.sleep(self.rng.choice([0, 2 * TTL_S]))
        await self.cluster.restart(1)
        self.operator = self.cluster.client()
        await asyncio.sleep(TTL_S)  # until then, the restored keys can look as if all were well


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([0], "generated", per_run=2))
async def test_service_survives_a_week(virtual_cluster, seed):
    week = Week(virtual_cluster, seed)
    events = ["deploy", "configure", "mistype", "restore"] * 2
    events += ["edit_member", "edit_leader", "add_stray_keys", "delete_keys", "outage", "compact", "back_up"]
    week.rng.shuffle(events)
    await week.run(events)


async def test_copies_that_started_after_the_backup_rejoin_with_their_latest_data(virtual_cluster):
    await Week(virtual_cluster, 0).run(["deploy", "restore"])


async def test_new_copy_refuses_a_typo_from_a_backup(virtual_cluster):
    await Week(virtual_cluster, 0).run(["mistype", "back_up", "forget_older_backups", "restore", "deploy"])
