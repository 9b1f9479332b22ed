"""Random histories of all kinds of holders, checked against a model of the invariant "Holding".

Workers take and leave leases, locks, permits, leaderships and memberships, alone or through shared objects, while an
operator deletes keys, revokes leases, rolls back and imports, and nodes fail. After each step:

- Whoever believes that it holds something does, or was deposed by the operator no longer ago than the stated bound.
- Nobody loses anything without a cause, and whoever has lost something is told.
- Nothing stays held by nobody.
"""

import asyncio
import math
import random
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from kvclient import ClientClosed, KvError, LeaseLost, NotFound
from kvclient.errors import PlanConflict
from kvclient.types import KeyValue

from tests.client.cli.runner import CliRunner
from tests.client.recipes import holders
from tests.client.recipes.holders import KINDS, PERMITS, call, run_block
from tests.seeds import seeds
from tests.virtual.cluster import VirtualCluster
from tests.waiting import until

TTL_S = 6
RENEWAL_S = TTL_S / 3
ROUND_TRIPS_S = 0.3
RECOVERY_S = 3 * TTL_S  # after a fault: for a lost renewal to arrive, its lease to expire, and the next holder to learn
REJOIN_S = 1  # the pause of a member that has lost a race for its id
CHECK_S = 0.25
NAMES = {"lease": "", "lock": "a", "leader": "a", "semaphore": "s", "reader": "rw", "writer": "rw", "member": "g"}


def now() -> float:
    return asyncio.get_running_loop().time()


def is_description(kv: KeyValue) -> bool:
    """Return whether this is the second key of a reader or a permit."""
    return kv.key.count(b"/") > 1


def admitted(kvs: list[KeyValue]) -> Iterator[KeyValue]:
    """The model: yield the keys whose owners hold what they have asked for."""
    queues: dict[bytes, list[bytes]] = {}
    for kv in sorted(kvs, key=lambda kv: kv.create_revision):
        name = kv.key.partition(b"/")[0]
        queue = queues.setdefault(name, [])
        queue.append(kv.value)
        are_readers, are_permits = set(queue) == {b"read"}, set(queue) == {b"permit"} and len(queue) <= PERMITS
        if name == b"g" or len(queue) == 1 or are_readers or are_permits:
            yield kv


@dataclass(eq=False)
class Worker:
    """Takes a holder, and keeps it until it is told to leave."""

    kind: str
    holder: Any
    style: str  # "with", "acquire", or "release early" for a block that releases and goes on
    started_at: float = field(default_factory=now)
    leave: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    held: Any = None  # the lock, permit or other holder, while the worker relies on it
    lease_id: int = 0  # with which it began to hold
    was_lost: bool = False
    shares_a_loss: bool = False  # whether it began while another block of its holder was open and lost

    @property
    def is_twin(self) -> bool:
        """Whether other members may take its id."""
        return self.kind == "member" and self.holder.member_id == "twin"

    async def run(self, wait_s: float | None) -> None:
        if self.style != "acquire":
            await run_block(self.holder, self._work)
            assert not self.was_lost or self.kind == "member", "the end of the block did not report the loss"
        elif await call(self.holder, "acquire", **{} if self.kind in ("lease", "member") else {"timeout": wait_s}):
            try:
                await self._work(self.holder)
            finally:
                await call(self.holder, "release")

    async def _work(self, held: Any) -> None:
        if self.style == "release early":
            await call(held, "release")
            await self.leave.wait()
            return
        self.held, self.lease_id = held, held.lease_id
        try:
            await self.leave.wait()
            self.was_lost = not held.is_held
        finally:
            self.held = None

    def belief(self) -> int:
        """Return the lease with which it believes that it holds, or 0."""
        is_cancelled_on_loss = self.style == "with" and self.kind != "member" and not holders.is_blocking(self.holder)
        return self.held.lease_id if self.held is not None and (is_cancelled_on_loss or self.held.is_held) else 0


class History:
    """Makes random steps, and checks the workers against the store."""

    def __init__(self, cluster: VirtualCluster, cli: CliRunner, directory: Path, seed: int) -> None:
        self.cluster, self.cli, self.export = cluster, cli, str(directory / "export.jsonl")
        self.rng = random.Random(seed)
        self.operator = cluster.client()
        self.clients = [cluster.client(timeout=5), cluster.client(1, timeout=5, exactly_once=False)]
        self.workers: list[Worker] = []
        self.shared: dict[tuple[str, bool, str], Any] = {}
        self.revisions: list[int] = []
        self.deposed: set[int] = set()  # the leases that the operator has revoked, or whose keys it has changed
        self.disturbed_at = dict.fromkeys(NAMES.values(), -math.inf)  # when it last did so, for each name
        self.fault_at = -math.inf
        self.wrong_since: dict[object, float] = {}

    async def run(self, steps: int, *, with_faults: bool) -> None:
        actions = [self.start] * 8 + [self.finish, self.cancel, self.depose, self.wait] * 2
        actions += [self.race, self.race, self.ask, self.roll_back, self.export_or_import]
        faults = [self.fail_over, self.cut_off, self.pause]
        for _ in range(steps):
            action = self.rng.choice(faults if with_faults and self.rng.random() < 0.06 else actions)
            print(f"{now():.3f} {action.__name__}")
            await action()
            await self.check()
        for worker in self.workers:
            worker.leave.set()
        async with asyncio.timeout(10 * RECOVERY_S):
            while self.workers or await self.operator.list_leases():
                await self.wait()
        assert await self.keys() == []
        for (kind, _, _), holder in self.shared.items():  # none of them is stuck
            async with asyncio.timeout(TTL_S):
                await Worker(kind, holder, "release early", leave=worker.leave).run(None)

    # Steps

    async def start(self, kind: str = "", *, is_shared: bool = False) -> Worker:
        rng = self.rng
        kind, is_blocking = kind or rng.choice(KINDS), rng.random() < 0.5
        is_shared = is_shared or rng.random() < 0.4
        # No object sees both styles: as with `threading.Lock`, the end of a block would undo another's `acquire`.
        style = rng.choice(["acquire", "release early"])
        # One `release` ends a shared lease or membership for all, and a semaphore shows its permit only to a block.
        if kind == "semaphore" or (is_shared and kind in ("lease", "member")):
            style = "with"
        holder = self.shared.get((kind, is_blocking, style)) if is_shared else None
        if holder is None:
            options = {"is_blocking": is_blocking, "member_id": rng.choice(["", "twin"])}
            holder = holders.create(rng.choice(self.clients), kind, NAMES[kind], TTL_S, **options)
        if is_shared:
            self.shared[kind, is_blocking, style] = holder
        worker = Worker(kind, holder, rng.choice([style, "with"]))
        if kind in ("lease", "member") and any(other.held is holder for other in self.workers):
            worker.shares_a_loss = not holder.is_held
        worker.task = asyncio.create_task(worker.run(rng.choice([None, None, 0, 1])))
        self.workers.append(worker)
        await asyncio.sleep(0)
        return worker

    async def finish(self) -> None:
        for worker in self.rng.sample(self.workers, min(3, len(self.workers))):
            worker.leave.set()

    async def cancel(self) -> None:
        """Interrupt a worker, at any point of taking, holding or releasing."""
        worker = self.rng.choice([await self.start(), self.rng.choice(self.workers)])
        if self.rng.random() < 0.5:
            worker.leave.set()
        for _ in range(self.rng.choice([1, 1, 2])):
            for _ in range(self.rng.randrange(25)):
                await asyncio.sleep(0)
            worker.task.cancel()

    async def race(self) -> None:
        kind = self.rng.choice(KINDS)
        for _ in range(4):
            await self.start(kind, is_shared=True)

    async def depose(self) -> None:
        lessees = [worker for worker in self.workers if worker.kind == "lease" and worker.held is not None]
        victims = [("", worker.lease_id, None) for worker in lessees]
        victims += [(kv.key.decode().partition("/")[0], kv.lease, kv) for kv in await self.keys()]
        if not victims:
            return
        name, lease, kv = self.rng.choice(victims)
        self.deposed.add(lease)
        self.disturbed_at[name] = now()
        how = "revoke" if kv is None else self.rng.choice(["revoke", "delete", "delete", "recreate"])
        with suppress(NotFound):
            if how == "revoke":
                await self.operator.revoke_lease(lease)
            else:
                await self.operator.delete(kv.key)
            if how == "recreate":  # it goes to the end of the queue
                await self.operator.put(kv.key, kv.value, lease=lease)
        await self.wait(self.rng.choice([0, RENEWAL_S + 1]))

    async def roll_back(self) -> None:
        self.revisions.append((await self.operator.put("data", str(now()))).revision)
        with suppress(PlanConflict):
            await self.operator.rollback("", prefix=True, to=self.rng.choice(self.revisions))

    async def export_or_import(self) -> None:
        await self.operator.put("data", str(now()))  # an import needs a key, and an export leaves out those of locks
        for arguments in (["export", "", self.export], ["import", self.export]):
            if not await asyncio.to_thread(Path(self.export).exists) or arguments[0] == "import":
                assert (await asyncio.to_thread(self.cli, *arguments)).code == 0

    async def ask(self) -> None:
        """Compare `locked` with the store, unless that changes meanwhile."""
        kind = self.rng.choice(["lock", "reader", "writer"])
        lock = holders.create(self.operator, kind, NAMES[kind], TTL_S, is_blocking=self.rng.random() < 0.5)
        before = await self.operator.get(f"{NAMES[kind]}/", prefix=True)
        is_locked = await call(lock, "locked")
        assert (
            is_locked == (not all(map(is_description, before)))
            or (await self.operator.get("", prefix=True)).revision > before.revision
        )

    async def wait(self, seconds: float = 1.0) -> None:
        for _ in range(round(seconds / CHECK_S)):
            await asyncio.sleep(CHECK_S)
            await self.check()

    async def fail_over(self) -> None:
        self.fault_at = math.inf
        await self.cluster.kill(leader := await self.cluster.settled())
        await self.wait()
        await self.cluster.restart(leader)
        await self.recover()

    async def cut_off(self) -> None:
        """Leave one of the clients without a working node, while the others go on."""
        self.fault_at = math.inf
        operator, self.operator = self.operator, self.cluster.client(2, 3)
        with self.cluster.isolated(1):
            await self.cluster.settled(2, 3)
            await self.depose()
            await self.wait(self.rng.choice([1, 2 * TTL_S]))
        self.operator = operator
        await self.recover()

    async def pause(self) -> None:
        """Stop all clients and nodes, as when their machine is suspended."""
        self.fault_at = math.inf
        asyncio.get_running_loop().block(self.rng.choice([0.5, 1.5]) * TTL_S)
        await self.recover()

    async def recover(self) -> None:
        await self.cluster.settled()
        self.fault_at = now()

    # Checks

    async def keys(self) -> list[KeyValue]:
        return [kv for kv in await self.operator.get("", prefix=True) if kv.key != b"data" and not is_description(kv)]

    def had_fault(self, since: float) -> bool:
        return self.fault_at > since - RECOVERY_S

    def may_lose(self, worker: Worker) -> bool:
        if worker.is_twin or worker.shares_a_loss or self.had_fault(worker.started_at):
            return True
        if worker.lease_id and worker.kind != "member":
            return worker.lease_id in self.deposed
        # A waiter does not show its lease, and a member changes it. A shared lease may have been lost long before.
        since = {"lease": -math.inf, "member": worker.started_at - TTL_S}.get(worker.kind, worker.started_at)
        return self.disturbed_at[NAMES[worker.kind]] > since

    async def check(self) -> None:
        began_at, beliefs = now(), {worker: worker.belief() for worker in self.workers}
        kvs, leases = await self.keys(), await self.operator.list_leases()
        assert all(kv.lease for kv in kvs), "a temporary key has become permanent"
        holding = {kv.lease: kv for kv in admitted(kvs)}
        is_calm = not self.had_fault(began_at)
        wrong: dict[object, float] = {}  # what is amiss, and for how long it may be

        for worker, lease in beliefs.items():
            assert worker.kind != "lease" or lease in (0, worker.lease_id), f"{worker} went on with another lease"
            if lease and lease == worker.belief():
                kv = holding.get(lease)
                is_right = lease in leases if worker.kind == "lease" else kv is not None
                if is_right and worker.kind not in ("lease", "member"):
                    is_right = kv.create_revision == worker.held.fencing_token
                if not is_right:
                    assert lease in self.deposed or worker.is_twin, f"{worker} does not hold what it believes"
                    wrong["deposed but unaware", worker.kind, lease] = RENEWAL_S if is_calm else TTL_S
            elif worker.held is not None and not worker.held.is_held:
                assert self.may_lose(worker), f"{worker} has lost without a cause"
                is_replaced = worker.is_twin and any(kv.key == b"g/twin" for kv in kvs)
                if is_calm and worker.kind == "member" and not is_replaced:
                    wrong["has not rejoined", worker] = REJOIN_S if worker.is_twin else 0

        for worker in [worker for worker in self.workers if worker.task.done()]:
            self.workers.remove(worker)
            error = None if worker.task.cancelled() else worker.task.exception()
            is_loss = isinstance(error, LeaseLost) and self.may_lose(worker)
            if error and not is_loss and not (isinstance(error, KvError) and self.had_fault(worker.started_at)):
                raise error

        if is_calm:
            believed = {worker.belief() for worker in self.workers}
            for lease in holding.keys() - believed:
                wrong["held by nobody", lease] = RENEWAL_S + TTL_S + 2 if lease in self.deposed else 0
            if len(leases) > len(self.workers):
                # A deposed holder stops renewing. If it leaves a TTL later, it lets the server end the lease.
                wrong["more leases than workers"] = 2 if self.deposed.intersection(leases) else 0
        self.wrong_since = {problem: self.wrong_since.get(problem, now()) for problem in wrong}
        for problem, allowed_s in wrong.items():
            assert began_at - self.wrong_since[problem] <= allowed_s + ROUND_TRIPS_S, problem


@pytest.fixture(autouse=True)
def _greenlets(monkeypatch) -> None:
    holders.treat_greenlets_as_threads(monkeypatch)


async def search(cluster: VirtualCluster, monkeypatch, directory: Path, seed: int, *, with_faults: bool) -> None:
    history = History(cluster, CliRunner(monkeypatch, KV_ENDPOINTS=",".join(cluster.endpoints)), directory, seed)
    try:
        await history.run(100, with_faults=with_faults)
    finally:
        for worker in history.workers:
            worker.task.cancel()
        await asyncio.gather(*(worker.task for worker in history.workers), return_exceptions=True)


@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(range(4), "generated", per_run=2))
async def test_holders_follow_the_model(virtual_cluster, monkeypatch, tmp_path, seed):
    await search(virtual_cluster, monkeypatch, tmp_path, seed, with_faults=False)


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(range(2), "generated"))
async def test_holders_follow_the_model_through_faults(virtual_cluster, monkeypatch, tmp_path, seed):
    await search(virtual_cluster, monkeypatch, tmp_path, seed, with_faults=True)


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "lease"])
async def test_holder_learns_within_a_renewal_interval_that_its_key_is_gone(virtual_cluster, kind, is_blocking):
    client = virtual_cluster.client()

    async def be_deposed(held: Any) -> None:
        (kv,) = (kv for kv in await client.get("x/", prefix=True) if not is_description(kv))
        await client.delete(kv.key)
        if kind == "member":  # or else it would rejoin
            await client.put(kv.key, "", ttl=600)
        await asyncio.sleep(RENEWAL_S + ROUND_TRIPS_S)
        assert not held.is_held
        assert is_blocking or kind == "member", "the block was not cancelled"

    reports_loss = pytest.raises(LeaseLost, match=r"its key x/.* was deleted or replaced")
    with nullcontext() if kind == "member" else reports_loss:
        await run_block(holders.create(client, kind, "x", TTL_S, is_blocking=is_blocking), be_deposed)
    assert len(await client.list_leases()) == (kind == "member")


@pytest.mark.kv_cluster(nodes=1)
async def test_lock_is_lost_if_its_key_is_created_again(virtual_cluster):
    client = virtual_cluster.client()
    await (lock := client.lock("x", TTL_S)).acquire()
    await client.delete(lock.key)
    await client.put(lock.key, "", lease=lock.lease_id)
    assert await lock.wait_until_lost(timeout=RENEWAL_S + ROUND_TRIPS_S)


@pytest.mark.kv_cluster(nodes=1)
async def test_member_rejoins_each_time_that_its_key_is_deleted(virtual_cluster):
    client = virtual_cluster.client()
    async with client.group("x", TTL_S).join(member_id="me") as member:
        for _ in range(2):
            assert await client.delete("x/me")
            await asyncio.sleep(RENEWAL_S + ROUND_TRIPS_S)
            assert [kv.lease for kv in await client.get("x/", prefix=True)] == [member.lease_id]


@pytest.mark.kv_cluster(nodes=1)
async def test_semaphore_refuses_the_first_permit_beyond_its_limit(virtual_cluster):
    client = virtual_cluster.client()
    acquired = [await client.semaphore("x", PERMITS, TTL_S).acquire(timeout=0) for _ in range(PERMITS + 1)]
    assert acquired == [True] * PERMITS + [False]


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
@pytest.mark.parametrize("kind", ["lease", "member"])
async def test_shared_holder_has_one_lease_until_its_last_block_ends(virtual_cluster, kind, is_blocking):
    client = virtual_cluster.client()
    holder = holders.create(client, kind, "x", TTL_S, is_blocking=is_blocking)
    workers = [Worker(kind, holder, "with") for _ in range(2)]
    tasks = [asyncio.create_task(worker.run(None)) for worker in workers]
    await until(lambda: all(worker.held is not None for worker in workers))
    for worker, task in zip(workers, tasks, strict=True):
        assert (holder.is_held, await client.list_leases()) == (True, (holder.lease_id,))
        worker.leave.set()
        await task
    assert await client.list_leases() == ()


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["waiting", "cancelled"])
@pytest.mark.parametrize("kind", ["lock", "semaphore", "reader", "leader"])
async def test_waiter_leaves_the_queue_whenever_its_client_is_closed(virtual_cluster, kind, is_cancelled):
    operator = virtual_cluster.client()
    async with operator.lock("x", 600) as lock:
        for passes in range(1, 120, 7):
            client = virtual_cluster.client()
            waiter = asyncio.create_task(holders.create(client, kind, "x", 600, is_blocking=False).acquire())
            for _ in range(passes):
                await asyncio.sleep(0)
            if is_cancelled:
                waiter.cancel()
            await client.close()
            with pytest.raises(asyncio.CancelledError if is_cancelled else ClientClosed):
                await waiter
            await asyncio.sleep(0.1)
            assert await operator.list_leases() == (lock.lease_id,)


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
async def test_long_block_stays_lost_beside_short_ones(virtual_cluster, is_blocking):
    lease = holders.create(virtual_cluster.client(), "lease", "", TTL_S, is_blocking=is_blocking)
    long = Worker("lease", lease, "with")
    task = asyncio.create_task(long.run(None))
    await until(long.belief)

    async def short(_lease: Any) -> None:
        assert not long.belief()

    asyncio.get_running_loop().block(2 * TTL_S)
    for _ in range(3):
        with suppress(LeaseLost):
            await run_block(lease, short)
    assert not long.belief()
    long.leave.set()
    with pytest.raises(LeaseLost):
        await task
    await run_block(lease, short)
