"""What recovery concludes from a log and a state that are both intact."""

from random import Random
from unittest.mock import Mock, patch

import pytest
from kvproto.command_pb2 import CommandBatch

from kvstore.acceptor_log.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.paxos.durability import AcceptRecord
from kvstore.paxos.types import Noop, PaxosConfig
from kvstore.recovery.replica import SnapshotNeeded, recover_replica
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.acceptor_log.helpers import NODE_ID, accept, ballot, write
from tests.recovery.test_replica import BATCH, apply_no_ops, change_members, store_initial_members
from tests.replica.cluster import replica_config
from tests.state.helpers import new_store


class Node:
    """Node 1 of two, with its log and its state in memory."""

    def __init__(self) -> None:
        self.log = MemoryAcceptorLog.open(MemoryDisk(), node_id=NODE_ID, rng=Random(0))
        self.store = new_store()
        store_initial_members(self.log, cluster_size=2)

    def recover(self, clock: Mock | None = None) -> dict:
        """Return the replica's keyword arguments, and its `paxos`."""
        with patch("kvstore.recovery.replica.Replica", lambda _config, paxos, _store, **rest: rest | {"paxos": paxos}):
            return recover_replica(
                self.log,
                self.store,
                paxos_config=PaxosConfig(acceptor_id=NODE_ID),
                replica_config=replica_config(),
                rng=Random(0),
                now=0.0,
                clock=clock,
            )


def test_node_that_joined_later_needs_a_state_that_has_the_members() -> None:
    empty, filled = Node(), Node()
    filled.recover()
    with patch("kvstore.acceptor_log.types.ClusterInfo.is_initial_member", return_value=False):
        filled.recover()
        with pytest.raises(SnapshotNeeded):
            empty.recover()


def test_log_gets_only_the_records_that_it_lacks_from_the_state() -> None:
    node, records = Node(), [accept(slot, 1, BATCH) for slot in range(3)]
    encode = node.recover()["encode_record"]
    apply_no_ops(node.store, count=3)
    node.log.append(write(records[1]))
    node.log.truncate(first_slot=1)
    with patch.object(node.store, "unlogged_records", lambda: [(record.slot, encode(record)) for record in records]):
        node.recover()
    assert (node.log.slot_range, node.log.sequence) == ((1, 3), 2)


def test_state_is_synced_before_a_log_with_a_hole_is_truncated() -> None:
    node = Node()
    apply_no_ops(node.store, count=3)
    node.recover()
    assert node.log.slot_range[0] == node.store.durable_end == 3


@pytest.mark.parametrize(
    ("fields", "decided_end"),
    [({"voters": (1,)}, 1), ({"voters": (1, 2)}, 0), ({"voters": (1,), "learners": (2,), "leaving": (2,)}, 0)],
)
def test_votes_count_as_decided_only_before_the_last_other_voter_was_dropped(fields: dict, decided_end: int) -> None:
    node = Node()
    latest = change_members(node.log, **fields)
    node.log.append(write(accept(0, 1, BATCH), AcceptRecord(1, ballot(1), latest), accept(2, 1, BATCH)))
    assert node.recover()["paxos"].decided_end == decided_end


@pytest.mark.parametrize(
    ("voters", "origin", "noop_slot", "counts"),
    [
        pytest.param((1,), {}, 1, True, id="own batch"),
        pytest.param((1, 2), {}, 1, False, id="two voters"),
        pytest.param((1,), {"acceptor_id": 2}, 1, False, id="batch of another node"),
        pytest.param((1,), {"uptime_ms": 0}, 1, False, id="batch without an uptime"),
        pytest.param((1,), {}, 2, False, id="hole after the batch"),
    ],
)
def test_downtime_counts_only_from_the_last_batch_of_a_sole_voter(
    voters: tuple[int, ...], origin: dict, noop_slot: int, counts: bool
) -> None:
    node = Node()
    change_members(node.log, voters=voters)
    batch = CommandBatch(version=LATEST_CLUSTER_VERSION, origin={"acceptor_id": 1, "uptime_ms": 5} | origin)
    node.log.append(write(accept(0, 1, batch.SerializeToString()), AcceptRecord(noop_slot, ballot(1), Noop())))
    assert bool(node.recover(clock=Mock())["downtime"]) == counts
    assert node.recover(clock=None)["downtime"] is None
