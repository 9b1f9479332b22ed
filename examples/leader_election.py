"""Elect a leader among application processes, and use fencing to keep a deposed leader from writing.

    python examples/leader_election.py

`client.election(...).campaign(...)` blocks until the candidate is elected. The candidate then leads for as long as its
lease is kept alive. Each new leader gets a higher fencing token, which is the create revision of its election key.

A leader that is paused or partitioned loses its lease without noticing. The pause can fall between a leadership check
and the action that depends on it, so no client-side check is sufficient. Each write must therefore be a transaction
that requires the leader's election key to still exist. An external system can protect itself too, by rejecting any
request whose fencing token is lower than the highest token it has seen.

The scenario kills the first leader and pauses the second. It then resumes the second, and verifies that no deposed
leader added an entry under `journal/`.
"""

import argparse
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn, TypeVar

from kvclient import Client, Compare, KvError, Put
from kvclient.types import KeyValue, Leadership

from kvstore.net.ports import free_base_port
from kvstore.testing.devcluster.cluster import LocalCluster

ELECTION = "scheduler"
JOURNAL = "journal/"
LEASE_TTL_S = 3
WRITE_INTERVAL_S = 0.1
TIMEOUT_S = 60.0

T = TypeVar("T")


def run_candidate(client: Client, name: str) -> NoReturn:
    """Campaign, write journal entries while leading, and campaign again after losing leadership."""
    while True:
        try:
            with client.election(ELECTION, LEASE_TTL_S).campaign(name) as leadership:
                while append_entry(client, leadership, name):
                    time.sleep(WRITE_INTERVAL_S)
        except KvError as error:  # The lease was lost, or the cluster is unavailable.
            print(f"  {name}: {error}", flush=True)


def append_entry(client: Client, leadership: Leadership, name: str) -> bool:
    """Write a journal entry if the leader's election key still exists. Return whether it was written."""
    key = f"{JOURNAL}{leadership.fencing_token:08}/{time.monotonic_ns():020}"
    is_leader = Compare.create(leadership.key) == leadership.fencing_token
    return client.txn().when(is_leader).then(Put(key, name)).commit().succeeded


def main() -> None:
    """Run the scenario or, in a subprocess, one candidate."""
    parser = argparse.ArgumentParser(description="Elect a leader among three processes, and replace it when it fails.")
    parser.add_argument("--candidate", help=argparse.SUPPRESS)
    parser.add_argument("--at", dest="endpoints", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.candidate:
        with Client(options.endpoints) as client:
            run_candidate(client, options.candidate)
    print("starting three nodes")
    with (
        tempfile.TemporaryDirectory(prefix="kv-election-") as directory,
        LocalCluster(Path(directory), nodes=3, base_port=free_base_port()) as cluster,
    ):
        run_scenario(cluster.endpoints)
    print("done: no deposed leader wrote to the journal")


def run_scenario(endpoints: list[str]) -> None:
    """Start three candidates, make each leader fail, and verify the journal."""
    with ExitStack() as cleanup, Client(endpoints) as client:
        candidates = {}
        for name in ("Ada", "Bob", "Cyd"):
            print(f"starting candidate {name}")
            command = [sys.executable, __file__, "--candidate", name, "--at", ",".join(endpoints)]
            candidates[name] = cleanup.enter_context(subprocess.Popen(command))
            cleanup.callback(candidates[name].kill)
        first = wait_for_leader(client, exclude=set())

        print(f"killing {first}; its lease expires in about {LEASE_TTL_S} s")
        candidates[first].kill()
        second = wait_for_leader(client, exclude={first})

        print(f"pausing {second} with SIGSTOP")
        candidates[second].send_signal(signal.SIGSTOP)
        third = wait_for_leader(client, exclude={first, second})

        print(f"resuming {second}, which has lost leadership and campaigns again")
        candidates[second].send_signal(signal.SIGCONT)
        wait_until(lambda: len(client.get(f"{ELECTION}/", prefix=True).kvs) == 2, f"{second} to campaign")

        print(f"killing {third}")
        candidates[third].kill()
        wait_for_leader(client, exclude={first, third})
        verify_journal(client.get(JOURNAL, prefix=True).kvs)


def wait_for_leader(client: Client, *, exclude: set[str]) -> str:
    """Wait until a candidate outside `exclude` leads and has written an entry. Return its name."""

    def poll() -> str | None:
        leader = client.election(ELECTION).leader()
        if leader is None or leader.value.decode() in exclude:
            return None
        entries = client.get(f"{JOURNAL}{leader.create_revision:08}/", prefix=True, count_only=True)
        return leader.value.decode() if entries.count else None

    name = wait_until(poll, "a new leader")
    print(f"  {name} is the leader")
    return name


def wait_until(poll: Callable[[], T | None], description: str) -> T:
    """Call `poll` until its result is truthy, and return that result. Exit with an error after `TIMEOUT_S`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (value := poll()):
        if time.monotonic() > deadline:
            sys.exit(f"FAILED: timed out waiting for {description}")
        time.sleep(0.05)
    return value


def verify_journal(entries: Sequence[KeyValue]) -> None:
    """Check that each fencing token was used by one candidate, and that tokens never decrease."""
    authors: dict[int, str] = {}
    for entry in sorted(entries, key=lambda entry: entry.mod_revision):
        token = int(entry.key.decode().removeprefix(JOURNAL).partition("/")[0])
        author = entry.value.decode()
        if authors.setdefault(token, author) != author:
            sys.exit(f"FAILED: both {authors[token]} and {author} used token {token}")
        if token < max(authors):
            sys.exit(f"FAILED: token {token} was used after token {max(authors)}")
    print(f"the journal has {len(entries)} entries, by {', then '.join(authors.values())}")


if __name__ == "__main__":
    main()
