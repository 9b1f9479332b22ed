"""Compute one Fibonacci sequence with several worker processes, while workers and a node are killed.

    python examples/fibonacci.py --terms 300

The nth term of the sequence is stored under `fibonacci/n`, with the name of the worker that computed it. A worker adds
the last two terms and writes the sum with a compare-and-swap that requires the key to be absent, so exactly one worker
wins each term. The worker then reads the key back. That tells it who won, even if the outcome of its own write is
unknown.

The scenario kills a worker, the leader and another worker, adds a new worker, and verifies the sequence on every node.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Self, TypeVar

from kvclient import Client, KvError
from kvclient.types import KeyValue

from kvstore.net.ports import free_base_port
from kvstore.testing.devcluster.cluster import LocalCluster

PREFIX = "fibonacci/"
COMPUTE_DELAY_S = 0.01  # Slows the workers down, so that the faults happen while they run.
TIMEOUT_S = 60.0

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Term:
    """A Fibonacci number and the worker that computed it, stored as `NUMBER by WORKER`."""

    number: int
    worker: str

    @classmethod
    def parse(cls, value: bytes) -> Self:
        """Decode a stored value."""
        number, _, worker = value.decode().partition(" by ")
        return cls(int(number), worker)

    def __str__(self) -> str:
        return f"{self.number} by {self.worker}"


def run_worker(client: Client, *, name: str, terms: int) -> int:
    """Extend the sequence to `terms` terms, and return how many of them this worker wrote."""
    last_two: list[int] = []
    own_count = 0
    for index in range(terms):
        term = read_term(client, index)
        if term is None:
            time.sleep(COMPUTE_DELAY_S)
            write_if_absent(client, index, Term(sum(last_two) if index > 1 else index, name))
            term = read_term(client, index)
            assert term is not None, f"term {index} is missing after the compare-and-swap"
        own_count += term.worker == name
        last_two = [*last_two[-1:], term.number]
    return own_count


def term_key(index: int) -> str:
    """Return a term's key, padded so that keys sort numerically."""
    return f"{PREFIX}{index:06}"


def read_term(client: Client, index: int) -> Term | None:
    """Return a term, or None if it has not been written yet."""
    kv = retry(lambda: client.get(term_key(index)))
    return None if kv is None else Term.parse(kv.value)


def write_if_absent(client: Client, index: int, term: Term) -> None:
    """Write a term unless it exists. Retrying is safe, because an existing term is never overwritten."""
    retry(lambda: client.compare_and_swap(term_key(index), None, str(term)))


def retry(request: Callable[[], T]) -> T:
    """Repeat an idempotent request until it succeeds, for at most `TIMEOUT_S`."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return request()
        except KvError:
            if time.monotonic() > deadline:
                raise


def main() -> None:
    """Run the scenario or, in a subprocess, one worker."""
    parser = argparse.ArgumentParser(description="Compute one Fibonacci sequence with several processes.")
    parser.add_argument("--terms", type=int, default=300, help="number of terms to compute (default: 300)")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--at", dest="endpoints", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.terms < 20:
        parser.error("use at least 20 terms, so that the workers are still running when the faults are injected")
    if options.worker:
        with Client(options.endpoints) as client:
            print(run_worker(client, name=options.worker, terms=options.terms))
        return
    print("starting three nodes")
    with (
        tempfile.TemporaryDirectory(prefix="kv-fibonacci-") as directory,
        LocalCluster(Path(directory), nodes=3, base_port=free_base_port()) as cluster,
    ):
        reported_counts = run_scenario(cluster, options.terms)
        verify_cluster(cluster, options.terms, reported_counts)
    print("done: every term is correct and was written exactly once")


def run_scenario(cluster: LocalCluster, terms: int) -> dict[str, int]:
    """Run the workers and inject faults. Return the number of terms that each surviving worker reports as its own."""
    workers: dict[str, subprocess.Popen[bytes]] = {}
    command = [sys.executable, __file__, "--terms", str(terms), "--at", ",".join(cluster.endpoints)]
    with ExitStack() as cleanup, Client(cluster.endpoints) as client:

        def start_worker(name: str) -> None:
            print(f"starting worker {name}")
            process = subprocess.Popen([*command, "--worker", name], stdout=subprocess.PIPE)
            workers[name] = cleanup.enter_context(process)
            cleanup.callback(process.kill)

        for name in ("Ada", "Bob", "Cyd", "Dan"):
            start_worker(name)
        wait_for_terms(client, terms // 5)
        print("killing worker Ada")
        workers.pop("Ada").kill()

        wait_for_terms(client, terms * 2 // 5)
        leader = cluster.leader()
        print(f"killing the leader, node {leader}")
        cluster.kill(leader)

        wait_for_terms(client, terms * 3 // 5)
        print("killing worker Bob")
        workers.pop("Bob").kill()
        start_worker("Eve")
        require(count_terms(client) < terms, "the workers finished before the last fault; increase --terms")
        print(f"restarting node {leader}")
        cluster.restart(leader)
        cluster.wait_settled(leader)

        reported_counts = {}
        for name, process in workers.items():
            output, _ = process.communicate(timeout=2 * TIMEOUT_S)
            require(process.returncode == 0, f"worker {name} exited with code {process.returncode}")
            reported_counts[name] = int(output)
    return reported_counts


def verify_cluster(cluster: LocalCluster, terms: int, reported_counts: dict[str, int]) -> None:
    """Verify the sequence on every node, and check that each worker wrote as many terms as it has reported."""
    for node_id in cluster.node_ids:
        print(f"verifying {terms} terms through node {node_id}")
        with Client(cluster.endpoint(node_id)) as client:
            kvs = client.get(PREFIX, prefix=True).kvs
        counts = verify_sequence(kvs, terms)
    print("terms per worker: " + ", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    print(f"last term: {Term.parse(kvs[-1].value).number}")
    for name, count in reported_counts.items():
        require(counts[name] == count, f"{name} reports {count} terms, but the store has {counts[name]}")
    require(len(counts) > 1, "a single worker wrote every term")


def verify_sequence(kvs: Sequence[KeyValue], terms: int) -> Counter[str]:
    """Check that all terms are correct and were written once, in order. Return the number of terms per worker."""
    require(len(kvs) == terms, f"found {len(kvs)} terms, expected {terms}")
    counts: Counter[str] = Counter()
    expected = 0
    next_expected = 1
    revision = 0
    for index, kv in enumerate(kvs):
        term = Term.parse(kv.value)
        require(kv.key.decode() == term_key(index), f"term {index} is missing; found {kv.key!r} instead")
        require(term.number == expected, f"term {index} is {term.number}, expected {expected}")
        require(kv.version == 1, f"term {index} was written {kv.version} times")
        require(kv.create_revision > revision, f"term {index} was written before its predecessor")
        counts[term.worker] += 1
        expected, next_expected, revision = next_expected, expected + next_expected, kv.create_revision
    return counts


def count_terms(client: Client) -> int:
    """Return the number of terms written so far."""
    return retry(lambda: client.get(PREFIX, prefix=True, count_only=True).count)


def wait_for_terms(client: Client, terms: int) -> None:
    """Wait until at least `terms` terms have been written."""
    deadline = time.monotonic() + TIMEOUT_S
    while (count := count_terms(client)) < terms:
        require(time.monotonic() < deadline, f"only {count} of {terms} terms were written in {TIMEOUT_S:g} s")
        time.sleep(0.02)
    print(f"  {count} terms written")


def require(condition: bool, message: str) -> None:
    """Exit with an error unless `condition` holds."""
    if not condition:
        sys.exit(f"FAILED: {message}")


if __name__ == "__main__":
    main()
