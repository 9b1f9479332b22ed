"""Users of an embedded store that record when each of their calls ran, and which revision it wrote or saw.

Every write is a transaction that gives both `KEYS` one new value. Run as a module, this is one such user's process.
"""

import json
import select
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from kvclient import Client, KvError, Put

import kvstore
from kvstore.embedded import node as embedded_node

KEYS = ("a", "b")

# A node whose row table does not expire, so that no clock can hide a missing withdrawal.
_NODE = """
import runpy, sys
from kvstore.server.embedding import row_publisher
row_publisher.VALID_S = 1e6
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""
NODE_COMMAND = (sys.executable, "-P", "-c", _NODE, "kvstore.cli.server")


class Call(NamedTuple):
    started_at: float
    ended_at: float
    kind: str
    revisions: list[int]  # one for each key
    values: list[str]


class User:
    """Leaves the calls that fail out of `calls`. A write among them may take effect at any later time."""

    def __init__(self, kv: Client, calls: list[Call]) -> None:
        self.kv, self.calls = kv, calls

    def write(self, timeout: float | None = None) -> None:
        started_at = time.monotonic()
        result = self.kv.txn().then(*(Put(key, repr(started_at)) for key in KEYS)).commit(timeout=timeout)
        self.calls.append(Call(started_at, time.monotonic(), "write", [result.revision], [repr(started_at)]))

    def read(self, timeout: float | None = None) -> None:
        for key in KEYS:
            self._record("get", lambda key=key: [self.kv.get(key, timeout=timeout)])
        self._record("get_many", lambda: self.kv.get_many(KEYS, timeout=timeout))

    def _record(self, kind: str, read: Callable[[], list]) -> None:
        started_at = time.monotonic()
        with suppress(KvError):
            kvs = read()
            revisions, values = [kv.mod_revision for kv in kvs], [kv.value.decode() for kv in kvs]
            self.calls.append(Call(started_at, time.monotonic(), kind, revisions, values))


def check(calls: list[Call]) -> None:
    """Check that each call saw one whole write, and none older than a call that had returned before it started."""
    values: dict[int, str] = {}
    for call in calls:
        assert len(set(call.revisions)) == len(set(call.values)) == 1, f"half a transaction: {call}"
        assert values.setdefault(call.revisions[0], call.values[0]) == call.values[0], f"a wrong value: {call}"
    ended = sorted(calls, key=lambda call: call.ended_at, reverse=True)
    newest = None
    for call in sorted(calls):
        while ended and ended[-1].ended_at < call.started_at:
            newest = max(newest or ended[-1], ended.pop(), key=lambda call: call.revisions)
        assert newest is None or call.revisions[0] >= newest.revisions[0], f"{call} is older than {newest}"


def main(directory: str, role: str) -> None:
    """Make calls until the standard input ends, and then print them."""
    embedded_node.KV_SERVER = NODE_COMMAND
    calls: list[Call] = []
    with kvstore.open(directory, timeout=0.5) as kv:
        user = User(kv, calls)
        print("open", flush=True)
        while not select.select([sys.stdin], [], [], 0.002 if role == "reader" else 0.02)[0]:
            with suppress(KvError):
                if role == "writer":
                    user.write()
                user.read()
    print(json.dumps(calls))


if __name__ == "__main__":
    main(*sys.argv[1:])
