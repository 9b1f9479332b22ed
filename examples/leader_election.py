"""Candidates elect a leader among them, and one that dies or falls silent is replaced.

    python examples/leader_election.py

``client.election`` does the electing: whoever campaigns waits until it is his turn, and leads for as long as his lease
is kept alive. The leader's number, its fencing token, grows from leader to leader.

What that guarantees, and what not. A leader that is frozen, or cut off, loses its lease by the servers' clocks while it
sleeps, and another one takes over. When it wakes it may be between two instructions: it has just asked whether it
leads, and acts on the answer. No timeout prevents that. So believing must not be enough. Everything that a leader does
(here: lines in ``journal/``) is one transaction on condition that its own key in the election is still there; a leader
of yesterday is refused. Work outside of the store is given the fencing token, and refuses lower ones than it has seen.

The play: three candidates, of whom one is elected. It is killed; another takes over. That one is frozen; the third
takes over. The frozen one thaws, finds its work refused, and campaigns again. At the end the journal is checked.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from kvclient import Client, Compare, KeyValue, KvError, Leadership, Put

from kvstore.devcluster.cluster import LocalCluster
from kvstore.net.ports import free_base_port

ELECTION, JOURNAL = "scheduler", "journal/"
TTL_S = 3
"""So long may a leader be silent."""
BEAT_S = 0.1
PATIENCE_S = 60.0


# A candidate


def campaign(client: Client, name: str) -> NoReturn:
    """Lead, lose it, and campaign again."""
    while True:
        try:
            with client.election(ELECTION, TTL_S).campaign(name) as leadership:
                while work(client, leadership, name):
                    time.sleep(BEAT_S)
        except KvError as error:  # the leadership is lost, or nobody could be asked
            print(f"          {name}: {error}", flush=True)


def work(client: Client, leadership: Leadership, name: str) -> bool:
    """A line in the journal, if this leader's key is still there: both or neither. Whether it was."""
    line = f"{JOURNAL}{leadership.fencing_token:08}/{time.monotonic_ns():020}"
    still_leads = Compare.create(leadership.key) == leadership.fencing_token
    return client.txn().when(still_leads).then(Put(line, name)).commit().succeeded


# The play


def main() -> int:
    parser = argparse.ArgumentParser(description="Three candidates elect a leader, lose it, and elect another.")
    parser.add_argument("--candidate", metavar="NAME", help=argparse.SUPPRESS)
    parser.add_argument("--at", metavar="ENDPOINTS", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.candidate:
        with Client(options.at) as client:
            campaign(client, options.candidate)
    with tempfile.TemporaryDirectory(prefix="kv-election-") as scratch:
        cluster = LocalCluster(Path(scratch) / "data", nodes=3, base_port=free_base_port(nodes=3))
        try:
            with step("start three nodes"):
                cluster.start()
                cluster.wait_serving()
            play(cluster)
        finally:
            cluster.stop()
    print("done: one leader at a time, and no leader of yesterday wrote anything")
    return 0


def play(cluster: LocalCluster) -> None:
    candidates: dict[str, subprocess.Popen[bytes]] = {}
    try:
        with Client(cluster.endpoints) as client:
            with step("start three candidates: Ada, Bob and Cyd"):
                for name in ("Ada", "Bob", "Cyd"):
                    command = [sys.executable, __file__, "--candidate", name, "--at", ",".join(cluster.endpoints)]
                    candidates[name] = subprocess.Popen(command)
            with step("wait until one is elected and works"):
                first = working_leader(client, others_than=set())

            with step(f"kill {first} with SIGKILL"):
                candidates[first].kill()
                candidates[first].wait()
            with step("wait until its lease is over and another works"):
                second = working_leader(client, others_than={first})

            with step(f"freeze {second} with SIGSTOP, while it believes to lead"):
                os.kill(candidates[second].pid, signal.SIGSTOP)
            with step("wait until the third one works"):
                third = working_leader(client, others_than={first, second})

            with step(f"thaw {second}: it finds that it leads no more, and campaigns again"):
                os.kill(candidates[second].pid, signal.SIGCONT)
                wait_until(lambda: len(client.get_prefix(f"{ELECTION}/").kvs) == 2, f"{second} does not campaign")
            with step(f"kill {third}: {second} leads again"):
                candidates[third].kill()
                working_leader(client, others_than={first, third})
            with step("check the journal"):
                check(client.get_prefix(JOURNAL).kvs)
    finally:
        for candidate in candidates.values():
            candidate.kill()
            candidate.wait()


def working_leader(client: Client, *, others_than: set[str]) -> str:
    """Whoever leads and has written a line, as soon as that is none of these."""
    found: list[str] = []

    def look() -> bool:
        leader = client.election(ELECTION).leader()
        if leader is None or leader.value.decode() in others_than:
            return False
        found.append(leader.value.decode())
        return client.get_prefix(f"{JOURNAL}{leader.create_revision:08}/", count_only=True).count > 0

    wait_until(look, "nobody leads and works")
    print(f"          {found[-1]} leads")
    return found[-1]


def wait_until(condition: Callable[[], bool], complaint: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        require(time.monotonic() < deadline, f"{complaint} after {PATIENCE_S:g} s")
        time.sleep(0.05)


def check(lines: tuple[KeyValue, ...]) -> None:
    """Each token's lines are one candidate's, and none was written after a line of a later token."""
    authors: dict[int, bytes] = {}
    newest = 0
    for line in sorted(lines, key=lambda line: line.mod_revision):
        token = int(line.key.decode().removeprefix(JOURNAL).partition("/")[0])
        author = authors.setdefault(token, line.value)
        require(author == line.value, f"both {author!r} and {line.value!r} wrote with token {token}")
        require(token >= newest, f"token {token} went on after token {newest} had begun")
        newest = token
    told = ", then ".join(author.decode() for _, author in sorted(authors.items()))
    print(f"          {len(lines)} lines: {told}")


def require(condition: bool, complaint: str) -> None:
    if not condition:
        sys.exit(f"FAILED: {complaint}")


@contextmanager
def step(what: str) -> Iterator[None]:
    """Say what is done and, afterwards, how long it took."""
    began = time.perf_counter()
    yield
    print(f"{(time.perf_counter() - began) * 1000:6.0f} ms  {what}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
