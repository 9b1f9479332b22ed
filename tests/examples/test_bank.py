"""The example that replicates another state machine with `kvstore.paxos`."""

from pathlib import Path
from random import Random

import pytest

from examples import bank
from kvstore import paxos


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_transfers_are_applied_once_through_a_crash(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = Random(seed)
    monkeypatch.setattr(bank, "Random", lambda: rng)
    bank.main(tmp_path)
    assert capsys.readouterr().out.splitlines()[1:] == [f"node {n}: {{'alice': 20, 'bob': 80}}" for n in bank.IDS]

    # After all nodes have crashed, the files alone restore the accounts.
    nodes = {acceptor_id: bank.Node(acceptor_id, tmp_path, 0.0) for acceptor_id in bank.IDS}
    for now in range(300):
        for sender, node in nodes.items():
            for envelope in node.run(now / 100):
                nodes[envelope.to].core.receive(sender, envelope.message, now / 100)
    for node in nodes.values():
        node.log.close()
    assert [node.bank.results for node in nodes.values()] == [{1: True, 2: True, 3: False}] * 3


def test_learned_value_is_recovered_without_a_promise() -> None:
    low, high = paxos.Ballot(1, bank.IDS[0]), paxos.Ballot(2, bank.IDS[1])
    records = [
        paxos.AcceptRecord(paxos.Slot(0), low, paxos.Payload(b"lost")),
        paxos.LearnRecord(paxos.Slot(0), high, paxos.Noop()),
    ]
    recovered = paxos.RecoveredState.from_records(records, configurations=(bank.MEMBERS,))
    assert (recovered.promised, recovered.accepted) == (low, {0: paxos.AcceptedValue(high, paxos.Noop(), learned=True)})
