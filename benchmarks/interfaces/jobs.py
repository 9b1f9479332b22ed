"""Everyday jobs, written once for gRPC, JSON and the Python libraries, and the loop that times a job.

A job is a coroutine that prepares its data, and returns the *step* to time. Each step checks its own result. After a
round, `time_job` also checks that the store's revision has advanced by exactly the writes of the steps.
"""

import asyncio
import itertools
import random
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Generic, TypeVar

from benchmarks import Json
from benchmarks.load.workloads import Dataset, Runner, check

LONG_TTL_S: Final = 3_600
"""The TTL of leases that must not expire during a run."""
_RENEWED_TTL_S: Final = 120

Client = TypeVar("Client")
Step = Callable[[Client], Awaitable[None]]


class StoreClient(ABC):
    """One connection to one node, through one interface."""

    @abstractmethod
    async def put(self, key: bytes, value: bytes) -> None: ...

    @abstractmethod
    async def get(self, key: bytes) -> bytes: ...

    @abstractmethod
    async def range(self, start: bytes, end: bytes) -> tuple[int, bytes]:
        """Read a range, and return the number of keys in the response and the last value."""

    @abstractmethod
    async def delete(self, start: bytes, end: bytes) -> int:
        """Delete a range, and return the number of deleted keys."""

    @abstractmethod
    async def put_all(self, values: Mapping[bytes, bytes]) -> None:
        """Put several keys in one transaction."""

    @abstractmethod
    async def get_all(self, keys: Sequence[bytes]) -> list[bytes]:
        """Read several keys in one transaction, and return their values."""

    @abstractmethod
    async def swap(self, key: bytes, old: bytes, new: bytes) -> bool:
        """Put `new` if the key's value is `old`, and return whether it was."""

    @abstractmethod
    async def grant(self, ttl_s: int) -> int:
        """Grant a lease, and return its id."""

    @abstractmethod
    async def renew(self, lease: int) -> int:
        """Renew a lease once, and return its TTL."""

    @abstractmethod
    async def revoke(self, lease: int) -> None: ...

    @abstractmethod
    def lock(self, name: bytes, lease: int) -> AbstractAsyncContextManager[object]:
        """Hold a lock. The Python libraries ignore `lease`, because their locks grant their own leases."""

    @abstractmethod
    async def watch(self, key: bytes) -> AsyncIterator[bytes]:
        """Create a watch, and return the values that are put from then on."""


Connect = Callable[[Runner, int], AbstractAsyncContextManager[Client]]
"""Opens a client of the node with the given id."""


@dataclass(frozen=True, slots=True)
class Job(Generic[Client]):
    """One row of the suite.

    Attributes:
        prepare: Is given the round's clients, and returns the step.
        connections: How many steps run at once, each on its own client. A single step goes to the nodes in turn.
        revisions: By how much one step advances the store's revision.
    """

    label: str
    prepare: Callable[[Runner, Sequence[Client]], Awaitable[Step[Client]]]
    connections: int = 1
    revisions: int = 0


async def time_job(job: Job[Client], connect: Connect[Client], runner: Runner) -> Json:
    """Run one round of a job. In the result, `mean_ms` is the round's duration divided by its number of steps."""
    node_ids = runner.cluster.node_ids
    targets = itertools.islice(itertools.cycle(node_ids), max(job.connections, len(node_ids)))
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(runner, node_id)) for node_id in targets]
        step = await job.prepare(runner, clients)
        idle, steps = deque(clients), 0

        async def step_on_idle_client(_channel: object) -> None:
            nonlocal steps
            client = idle.popleft()
            await step(client)
            idle.append(client)
            steps += 1

        first_revision = await runner.wait_until_nodes_caught_up()
        result = await runner.repeat(step_on_idle_client, in_flight=job.connections)
        revisions = await runner.wait_until_nodes_caught_up() - first_revision
    check(revisions == steps * job.revisions, f"{steps} steps, which made {revisions} revisions")
    return result | {"mean_ms": 1000 / result["per_second"]}


class TextDataset(Dataset):
    """A dataset whose values are ASCII, so that they can be a command's arguments."""

    @cached_property
    def _padding(self) -> bytes:
        return random.Random(0).randbytes(self.value_bytes).hex()[len(self.key(0)) : self.value_bytes].encode()

    def pairs(self) -> dict[bytes, bytes]:
        """Return all keys with their values."""
        return {key: self.value(key) for key in map(self.key, range(self.count))}


def dataset(count: int, value_bytes: int = 256) -> TextDataset:
    """Return the keys that all jobs of this size share."""
    return TextDataset(b"jobs/%dx%d/" % (count, value_bytes), count, value_bytes)


def put(label: str, value_bytes: int = 256, *, connections: int = 1) -> Job[StoreClient]:
    async def prepare(_runner: Runner, _clients: object) -> Step[StoreClient]:
        data = dataset(100, value_bytes)

        async def step(client: StoreClient) -> None:
            key = data.key()
            await client.put(key, data.value(key))

        return step

    return Job(label, prepare, connections, revisions=1)


def get(label: str, value_bytes: int = 256, *, connections: int = 1) -> Job[StoreClient]:
    async def prepare(runner: Runner, _clients: object) -> Step[StoreClient]:
        data = await runner.write_missing_keys(dataset(10, value_bytes))

        async def step(client: StoreClient) -> None:
            key = data.key()
            check(await client.get(key) == data.value(key), "a get")

        return step

    return Job(label, prepare, connections)


def read_range(keys: int) -> Job[StoreClient]:
    async def prepare(runner: Runner, _clients: object) -> Step[StoreClient]:
        # A quick run has fewer keys than the label says.
        data = await runner.write_missing_keys(dataset(min(keys, runner.settings.bulk_keys)))
        expected = data.count, data.value(data.key(data.count - 1))

        async def step(client: StoreClient) -> None:
            check(await client.range(data.key(0), data.key(data.count)) == expected, "a range")

        return step

    return Job(f"Range of {keys:,} keys", prepare)


def put_and_delete(label: str, keys: int) -> Job[StoreClient]:
    async def prepare(_runner: Runner, _clients: object) -> Step[StoreClient]:
        data = TextDataset(b"jobs/deleted/", keys, 256)
        pairs = data.pairs()

        async def step(client: StoreClient) -> None:
            await client.put_all(pairs)
            check(await client.delete(data.key(0), data.key(keys)) == keys, "a delete")

        return step

    return Job(label, prepare, revisions=2)


def swap(label: str, *, connections: int = 1) -> Job[StoreClient]:
    async def prepare(runner: Runner, _clients: object) -> Step[StoreClient]:
        data = await runner.write_missing_keys(dataset(100))

        async def step(client: StoreClient) -> None:
            key = data.key()
            check(await client.swap(key, data.value(key), data.value(key)), "a compare-and-put")

        return step

    return Job(label, prepare, connections, revisions=1)


def put_all(keys: int) -> Job[StoreClient]:
    async def prepare(_runner: Runner, _clients: object) -> Step[StoreClient]:
        pairs = dataset(keys).pairs()
        return lambda client: client.put_all(pairs)

    return Job(f"Transaction of {keys} puts", prepare, revisions=1)


def get_all(keys: int) -> Job[StoreClient]:
    async def prepare(runner: Runner, _clients: object) -> Step[StoreClient]:
        await runner.write_missing_keys(dataset(keys))
        pairs = dataset(keys).pairs()

        async def step(client: StoreClient) -> None:
            check(await client.get_all(list(pairs)) == list(pairs.values()), "a transaction of gets")

        return step

    return Job(f"Transaction of {keys} gets", prepare)


def grant_and_revoke() -> Job[StoreClient]:
    async def prepare(_runner: Runner, _clients: object) -> Step[StoreClient]:
        async def step(client: StoreClient) -> None:
            await client.revoke(await client.grant(LONG_TTL_S))  # revoking fails unless the lease exists

        return step

    return Job("Grant and revoke a lease", prepare)


def renew() -> Job[StoreClient]:
    async def prepare(_runner: Runner, clients: Sequence[StoreClient]) -> Step[StoreClient]:
        lease = await clients[0].grant(_RENEWED_TTL_S)

        async def step(client: StoreClient) -> None:
            check(await client.renew(lease) == _RENEWED_TTL_S, "a renewal")

        return step

    return Job(f"One renewal of a {_RENEWED_TTL_S} s lease", prepare)


def lock(label: str, *, waiters: int = 1) -> Job[StoreClient]:
    async def prepare(_runner: Runner, clients: Sequence[StoreClient]) -> Step[StoreClient]:
        granted = await asyncio.gather(*(client.grant(LONG_TTL_S) for client in clients))
        leases = dict(zip(clients, granted, strict=True))
        holders = 0

        async def step(client: StoreClient) -> None:
            nonlocal holders
            async with client.lock(b"jobs/lock", leases[client]):
                holders += 1
                await asyncio.sleep(0)
                check(holders == 1, "a lock, which has two holders")
                holders -= 1

        return step

    return Job(label, prepare, waiters, revisions=2)


def put_to_event(label: str, value_bytes: int = 256) -> Job[StoreClient]:
    async def prepare(_runner: Runner, clients: Sequence[StoreClient]) -> Step[StoreClient]:
        key, numbers = b"jobs/watched", itertools.count()
        watches = [await client.watch(key) for client in clients]

        async def step(client: StoreClient) -> None:
            value = (b"%d" % next(numbers)).ljust(value_bytes)
            await client.put(key, value)
            for watch in watches:
                check(await anext(watch) == value, "a watch")

        return step

    return Job(label, prepare, revisions=1)
