"""The jobs of `examples/task_queue.py` write their results once, whichever workers and nodes die."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from kvclient import TEXT, Client

from examples import task_queue
from examples.task_queue import CLAIMS, PREFIX, claim, count_words, finish, put, work
from tests.waiting import WAIT_S, block_until

# Reports its job, and finishes it only once standard input has ended.
SLOW_WORKER = """
import sys
from kvclient import TEXT, Client
from examples.task_queue import count_words, work

def handle(name, text):
    print(name, flush=True)
    sys.stdin.read()
    return count_words(name, text)

work(Client.from_env(values=TEXT), handle, ttl_s=3)
"""


@pytest.fixture
def client(kv_client: Client) -> Client[str]:
    return kv_client.namespace("", values=TEXT)


@contextmanager
def python(client: Client[str], *arguments: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, *arguments],
        cwd=Path(task_queue.__file__).parents[1],
        env=os.environ | {"KV_ENDPOINTS": ",".join(client.endpoints), "KV_TIMEOUT": str(WAIT_S)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def results(client: Client[str]) -> dict[str, tuple[str, int]]:
    """Return each job's result, and how often it was written."""
    return {kv.key.decode().removeprefix("words/"): (kv.value, kv.version) for kv in client.get("words/", prefix=True)}


@pytest.mark.slow
@pytest.mark.e2e
def test_each_job_writes_once_although_a_worker_and_the_leader_are_killed(kv_cluster, client) -> None:
    counts = {f"text{count}": count for count in range(1, 31)}
    for name, count in counts.items():
        assert put(client, name, "word " * count)
    with ExitStack() as stack:
        victim, survivor = (stack.enter_context(python(client, "-c", SLOW_WORKER)) for _ in range(2))
        assert victim.stdout.readline() != survivor.stdout.readline()
        stack.enter_context(python(client, task_queue.__file__, "work"))
        block_until(lambda: results(client))
        kv_cluster.kill(kv_cluster.leader())
        victim.kill()
        survivor.stdin.close()
        block_until(lambda: not client.get(PREFIX, prefix=True))
        with python(client, task_queue.__file__, "put", "late", "wakes idle workers") as producer:
            assert producer.wait(WAIT_S) == 0
        block_until(lambda: client.get("words/late"))
    counts["late"] = 3
    assert results(client) == {name: (str(count), 1) for name, count in counts.items()}
    assert client.get("total-words").value == str(sum(counts.values()))


@pytest.mark.kv_cluster(nodes=1)
def test_worker_whose_claim_has_ended_writes_nothing(client) -> None:
    assert put(client, "hamlet", "to be")
    assert not put(client, "hamlet", "or not to be")
    paused, successor = (client.grant_lease(600) for _ in range(2))
    job = claim(client, paused)
    client.revoke_lease(paused)
    assert not client.get(CLAIMS, prefix=True)
    assert claim(client, successor) == job
    assert not finish(client, paused, job, count_words("hamlet", "stale"))
    assert finish(client, successor, job, count_words("hamlet", job.value))
    assert results(client) == {"hamlet": ("2", 1)}
    assert not client.get(PREFIX, prefix=True)


@pytest.mark.kv_cluster(nodes=1)
def test_job_that_was_finished_after_a_worker_read_it_is_not_claimed(client, monkeypatch) -> None:
    for name in "first", "second":
        put(client, name, name)
    fast, slow = (client.grant_lease(600) for _ in range(2))
    stale = client.get(PREFIX, prefix=True)
    assert finish(client, fast, claim(client, fast), [])
    monkeypatch.setattr(client, "get", lambda *_, **__: stale)
    assert claim(client, slow).value == "second"


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_competing_workers_run_each_job_once_unless_its_lease_ends(client) -> None:
    names, runs = [f"text{number:02}" for number in range(40)], []

    def handle(name: str, text: str) -> task_queue.Writes:
        runs.append(name)
        if name == names[0] and runs.count(name) == 1:
            client.revoke_lease(client.get(CLAIMS + name.encode()).lease)
        return count_words(name, text)

    with ThreadPoolExecutor(4) as pool, Client(client.endpoints, values=TEXT, timeout=WAIT_S) as shared:
        workers = [pool.submit(work, shared, handle, ttl_s=600) for _ in range(4)]
        for name in names:
            put(client, name, "word")
        block_until(lambda: not client.get(PREFIX, prefix=True))
    assert [worker.result() for worker in workers] == [None] * 4
    assert sorted(runs) == [names[0], *names]
    assert results(client) == dict.fromkeys(names, ("1", 1))
