"""Replicate bank accounts with `kvstore.paxos`, and keep them correct when the leader crashes.

    python examples/bank.py

Each node keeps its log in SQLite. So that one process can run all three nodes, the network is simulated by a list of
messages, and the clock by a counter.
"""

import json
import pickle
import sqlite3
import tempfile
from collections.abc import Callable
from pathlib import Path
from random import Random

from kvstore import paxos

IDS = tuple(map(paxos.AcceptorId, (1, 2, 3)))
MEMBERS = paxos.EffectiveConfiguration(paxos.Slot(0), paxos.Configuration(epoch=1, voters=IDS))


class Bank:
    """The state machine. Order matters, because a transfer that would overdraw an account is refused."""

    def __init__(self) -> None:
        self.balances = {"alice": 100, "bob": 0}
        self.results: dict[int, bool] = {}

    def apply(self, command: bytes) -> None:
        """Execute a transfer, unless a transfer with the same id has been executed already."""
        transfer_id, source, target, amount, _attempt = json.loads(command)
        if transfer_id not in self.results:
            self.results[transfer_id] = self.balances[source] >= amount
            if self.results[transfer_id]:
                self.balances[source] -= amount
                self.balances[target] += amount


class Node:
    """The driver, which does the I/O for one `Paxos` object.

    The accounts are kept only in memory. After a restart, Paxos decides all slots again, which rebuilds the accounts.
    """

    def __init__(self, acceptor_id: paxos.AcceptorId, directory: Path, now: float) -> None:
        self.bank = Bank()
        self.log = sqlite3.connect(directory / f"{acceptor_id}.db")
        self.log.executescript("PRAGMA synchronous = EXTRA; CREATE TABLE IF NOT EXISTS records (record BLOB)")
        records = [pickle.loads(record) for (record,) in self.log.execute("SELECT record FROM records ORDER BY rowid")]
        self.config = paxos.PaxosConfig(acceptor_id=acceptor_id)
        recovered = paxos.RecoveredState.from_records(records, configurations=(MEMBERS,))
        self.core = paxos.Paxos(self.config, recovered, rng=Random(), now=now)

    def run(self, now: float) -> list[paxos.Envelope[paxos.Message]]:
        """Fire the timers, carry out the effects and return the messages to send."""
        self.core.tick(now)
        effects = self.core.take_effects()
        if effects.log_write is not None:
            with self.log:  # one transaction, which is on disk when the block ends
                rows = [(pickle.dumps(record),) for record in effects.log_write.records]
                self.log.executemany("INSERT INTO records VALUES (?)", rows)
            # Paxos can now send the replies that it held back until this write was on disk.
            self.core.on_persisted(effects.log_write.write_id, now)
        for decided in effects.decided:
            if isinstance(decided.value, paxos.Payload):
                self.bank.apply(decided.value.data)
        assert not effects.log_reads, "a log this short stays in the core's cache"
        return effects.messages


def main(directory: Path) -> None:
    """Make three transfers. The leader crashes during the second, and restarts after the third."""
    now = 0.0
    nodes = {acceptor_id: Node(acceptor_id, directory, now) for acceptor_id in IDS}

    def run_until(is_done: Callable[[], bool]) -> None:
        nonlocal now
        while not is_done():
            now += 0.01
            for sender, envelope in [(sender, sent) for sender, node in nodes.items() for sent in node.run(now)]:
                if envelope.to in nodes:
                    nodes[envelope.to].core.receive(sender, envelope.message, now)

    def propose(*transfer: int | str) -> Node:
        run_until(lambda: any(node.core.proposal_capacity for node in nodes.values()))
        leader = next(node for node in nodes.values() if node.core.proposal_capacity)
        # Paxos needs unique bytes for each proposal, so the command includes the time of this attempt.
        leader.core.propose(json.dumps([*transfer, now]).encode(), now)
        run_until(lambda: transfer[0] in leader.bank.results)
        return leader

    propose(1, "alice", "bob", 30)
    crashed = propose(2, "alice", "bob", 50).config.acceptor_id
    nodes.pop(crashed).log.close()
    print(f"node {crashed} crashed before telling anyone that transfer 2 was decided; the client retries it")
    propose(2, "alice", "bob", 50)
    propose(3, "alice", "bob", 40)  # refused: alice has only 20 left
    nodes[crashed] = Node(crashed, directory, now)
    run_until(lambda: all(3 in node.bank.results for node in nodes.values()))
    for acceptor_id, node in sorted(nodes.items()):
        print(f"node {acceptor_id}: {node.bank.balances}")
        node.log.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
