"""The random life of an embedded store, with real processes, against a model.

Applications open and close it, are killed, reload with new settings and leave it closed for a while. It grows to three
copies, which lose their directories. There must never be two clusters, a lost write, or a TTL that ends early or late.
"""

import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from kvclient import Client, NotFound

import kvstore
from kvstore.net.ports import free_base_port
from tests.embedded.test_open import nodes_of
from tests.seeds import fresh
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.e2e

TTL_S = 2
MARGIN_S = 0.3  # what the server adds to this TTL for clock drift
NODES = (1, 2, 3)


@dataclass
class Expiring:
    key: str
    earliest_end: float
    closed_s: float = 0.0  # unlike time in which it is open, a busy machine cannot take this from the store


class Life:
    """The model: one counter, the keys with a TTL, and each directory's last setting."""

    def __init__(self, directory: Path, rng: Random) -> None:
        self.directory, self.rng = directory, rng
        self._port = port = free_base_port()  # reserved while it is referenced
        self.peers = {i: f"127.0.0.1:{port + 10 * i - 9}" for i in NODES}
        self.copies: tuple[int, ...] = (1,)
        self.clients: dict[int, Client] = {}
        self.count = 0
        self.expiring: list[Expiring] = []
        self.kept: dict[int, int] = {}
        self.open(1)

    def path(self, copy: int) -> Path:
        return self.directory / str(copy)

    def open(self, copy: int, **settings: object) -> None:
        """Open a copy with the application's code, and only then close its previous client, as a reload does."""
        if len(self.copies) > 1:
            settings |= {"id": copy, "peers": self.peers, "auto_join": True}
        previous, self.clients[copy] = self.clients.get(copy), kvstore.open(self.path(copy), timeout=WAIT_S, **settings)
        if previous is not None:
            self.write(previous)
            previous.close()

    def write(self, client: Client) -> None:
        self.count += 1
        assert client.incr("count") == self.count

    def check(self) -> None:
        for copy, client in self.clients.items():
            for entry in list(self.expiring):
                if client.get(entry.key) is None:
                    assert time.monotonic() >= entry.earliest_end, f"{entry} ended early"
                    self.expiring.remove(entry)
                else:
                    assert entry.closed_s < TTL_S + MARGIN_S, f"{entry} is overdue"
            self.write(client)  # a second cluster or a lost write would give another number
            if copy in self.kept:
                assert f"max_txn_ops = {self.kept[copy]}\n" in (self.path(copy) / "embedded.toml").read_text()
        key, requested_at = f"ttl/{self.count}", time.monotonic()
        with suppress(NotFound):  # after a stall between the grant and the put
            self.clients[self.rng.choice(self.copies)].put(key, "", ttl=TTL_S)
        self.expiring.append(Expiring(key, requested_at + TTL_S))

    def wait_for_voters(self) -> None:
        for client in self.clients.values():
            block_until(lambda client=client: sorted(m.role for m in client.members()) == ["leader", "voter", "voter"])

    # The events

    def short_run(self, closed_s: float = 0.0) -> None:
        """Close a copy, perhaps by killing its node, and open it again without settings, as a script does."""
        copy = self.rng.choice(self.copies)
        if self.rng.random() < 0.5:
            for node in nodes_of(self.path(copy)):
                node.kill()
        self.clients.pop(copy).close()
        time.sleep(closed_s)
        for entry in self.expiring if len(self.copies) == 1 else ():
            entry.closed_s += closed_s
        self.clients[copy] = kvstore.open(self.path(copy), timeout=WAIT_S)

    def stay_closed(self) -> None:
        self.short_run(closed_s=TTL_S + MARGIN_S)

    def kill(self) -> None:
        (node,) = nodes_of(self.path(self.rng.choice(self.copies)))
        node.kill()
        block_until(lambda: node not in nodes_of(self.directory))

    def reload(self) -> None:
        copy = self.rng.choice(self.copies)
        self.kept[copy] = self.kept.get(copy, 128) + 1
        self.open(copy, max_txn_ops=self.kept[copy])

    def grow(self) -> None:
        self.copies = NODES
        for copy in self.rng.sample(NODES, len(NODES)):
            self.open(copy)
        self.wait_for_voters()

    def wipe(self, copy: int = 0) -> None:
        copy = copy or self.rng.choice(self.copies)
        self.clients.pop(copy).close()
        shutil.rmtree(self.path(copy))
        self.kept.pop(copy, None)
        self.open(copy)
        self.write(self.clients[copy])
        self.wait_for_voters()


@pytest.mark.parametrize(
    ("seed", "extra_events"),
    [
        pytest.param(0, 0, marks=pytest.mark.slow),
        fresh("kills", 4),
    ],
)
def test_life(tmp_path: Path, seed: int, extra_events: int) -> None:
    rng = Random(seed)
    life = Life(tmp_path, rng)

    def draw(certain: list[Callable[[], None]], possible: list[Callable[[], None]]) -> list[Callable[[], None]]:
        events = certain + rng.choices(possible, k=extra_events)
        return rng.sample(events, len(events))

    anytime = [life.short_run, life.stay_closed, life.kill, life.reload]
    alone, together = draw(anytime, anytime), draw([lambda: life.wipe(1), life.reload], [*anytime, life.wipe])
    try:
        for event in (lambda: None, *alone, life.grow, *together):
            event()
            life.check()
        block_until(lambda: not life.clients[1].get("ttl/", prefix=True).count)
    finally:
        for client in life.clients.values():
            client.close()
