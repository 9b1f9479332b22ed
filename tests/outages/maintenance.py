"""What an operator does while the faults are on. A refusal is fine; what is accepted must cause no outage."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from kvclient import KvError

from kvstore.net.partitions import NODES_MAX
from kvstore.paxos.types import node_id_of
from kvstore.server.startup.refusals import ClusterMismatch
from tests.outages.checks import BACKUP_S, CALL_TIMEOUT_S, JOIN_S, Violation
from tests.outages.world import World

_POLL_S: Final = 0.1


class Operator:
    """Does one task after another, while the nodes `sick` have faults."""

    def __init__(self, world: World, rng: Random, sick: list[int]) -> None:
        self._world, self._cluster, self._rng, self._sick = world, world.cluster, rng, sick
        self._may_rely_on_refusals = False
        self._healthy = [node_id for node_id in world.members if node_id not in sick]
        self._anywhere = self._cluster.client(*rng.sample(world.members, len(world.members)), timeout=CALL_TIMEOUT_S)
        # A paused node could carry out a change long after it was asked to, when other nodes are sick.
        self._client = self._cluster.client(*rng.sample(self._healthy, len(self._healthy)), timeout=CALL_TIMEOUT_S)

    async def work_before_fault(self) -> None:
        """Do something that leaves the cluster able to survive the fault that is about to begin."""
        await self._rng.choice((self.join, self.join, self.back_up, self.move_leader))()

    async def change_members(self) -> None:
        """Ask for any change, because the faults are about to end."""
        self._may_rely_on_refusals = True
        await self._rng.choice((self.join, self.remove, self.remove))()

    async def work(self, *, may_rely_on_refusals: bool) -> None:
        """Do a few tasks. If the cluster can tell who is sick, ask even for changes that it has to refuse."""
        self._may_rely_on_refusals = may_rely_on_refusals
        tasks = (self.back_up, self.compact, self.defragment, self.compare_hashes, self.move_leader, self.write_burst)
        changes = (self.join, self.remove, self.remove, self.promote)
        for task in self._rng.sample(tasks + changes, self._rng.randint(1, 4)):
            await asyncio.sleep(self._rng.uniform(0, 1))
            await task()

    async def _try(self, text: str, call: Awaitable[object]) -> bool:
        self._world.history.add(f"operator: {text}")
        try:
            await call
        except KvError as error:
            self._world.history.add(f"operator: {type(error).__name__}: {error.message}")
            return False
        return True

    async def _within(self, bound_s: float, check: str, attempt: Callable[[], Awaitable[bool]]) -> None:
        try:
            async with asyncio.timeout(bound_s):
                while not await attempt():  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise Violation(check, f"not finished after {bound_s:g} s") from None

    async def back_up(self) -> None:
        file = self._cluster.data_dir / "backup"
        await self._within(BACKUP_S, "backup", lambda: self._try("backs up", self._anywhere.maintenance.snapshot(file)))

    async def compact(self) -> None:
        async def compact() -> None:
            revision = (await self._anywhere.get("none/", prefix=True)).revision
            await self._anywhere.maintenance.compact(revision, physical=self._rng.random() < 0.5)

        await self._try("compacts", compact())

    async def defragment(self) -> None:
        await self._try("defragments", self._anywhere.maintenance.defragment())

    async def compare_hashes(self) -> None:
        async def compare() -> None:
            hashes = [each for each in await self._anywhere.maintenance.hash_kv() if each.error is None]
            if len({(each.compact_revision, each.hash) for each in hashes}) > len({h.compact_revision for h in hashes}):
                raise Violation("divergence", f"the hashes differ: {hashes}")

        await self._try("compares hashes", compare())

    async def move_leader(self) -> None:
        node_id = self._rng.choice(self._world.voters)
        await self._try(f"moves the leader to node {node_id}", self._anywhere.maintenance.move_leader(node_id))

    async def write_burst(self) -> None:
        """Write enough slots to make a node that lags need a snapshot."""

        async def write() -> None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2):
                    for number in range(110):
                        await self._client.put(f"burst/{number}", b"")

        await self._try("writes a burst", write())

    async def join(self, *, is_learner: bool | None = None) -> None:
        world, cluster = self._world, self._cluster
        if (node_id := max(cluster.node_ids) + 1) > NODES_MAX:
            return
        is_learner = self._rng.random() < 0.3 if is_learner is None else is_learner
        world.history.add(f"operator: starts node {node_id}, to join as a {'learner' if is_learner else 'voter'}")
        cluster.join(node_id, learner=is_learner)

        async def has_joined() -> bool:
            return cluster.machine(node_id).has_started and node_id in (world.members if is_learner else world.voters)

        await self._within(JOIN_S, "join", has_joined)
        if not is_learner:
            self._add_endpoint(node_id)

    def _add_endpoint(self, node_id: int) -> None:
        self._world.workload.add_endpoint(self._cluster.endpoint(node_id))
        self._anywhere._context.endpoints.append(self._cluster.endpoint(node_id))

    async def remove(self) -> None:
        world = self._world
        spare = [node_id for node_id in world.members if node_id in self._sick or node_id not in world.voters]
        candidates = world.members if self._may_rely_on_refusals else spare
        if candidates and len(world.voters) > 1:
            node_id = self._rng.choice(candidates)
            self._cluster.machine(node_id).expected_errors += (ClusterMismatch,)  # when it starts after its removal
            await self._try(f"removes node {node_id}", self._client.cluster.remove_member(node_id))

    async def promote(self) -> None:
        learners = sorted(map(node_id_of, self._world.configuration.learners))
        if candidates := [each for each in learners if self._may_rely_on_refusals or each not in self._sick]:
            node_id = self._rng.choice(candidates)
            await self._try(f"promotes node {node_id}", self._client.cluster.promote_member(node_id))
            self._add_endpoint(node_id)
