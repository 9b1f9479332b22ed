"""The `AcceptorLog` contract, checked against both the SQLite and the in-memory implementation.

The log holds a node's Paxos promises, votes (`accept`) and values known to be decided (`learn`) for the slots
[first_slot, log_end). A cluster's `reconfig_delay_slots` is the number of slots after which a membership change takes
effect.
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kvstore.acceptor_log.errors import (
    DiskFull,
    WrongCluster,
    WrongNode,
)
from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.acceptor_log.sqlite_log import SqliteAcceptorLog
from kvstore.acceptor_log.types import ClusterInfo, RecoveredLog
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptedValue, AcceptRecord
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.types import ZERO_BALLOT, NodeId, Noop, Payload, Slot, Value, make_acceptor_id
from tests.acceptor_log.helpers import NODE_ID, accept, ballot, learn, open_sqlite_acceptor_log, promise, write


class Disk:
    """The storage under one log: a data directory or a `MemoryDisk`."""

    def __init__(self, storage: Path | MemoryDisk) -> None:
        self.storage = storage
        self.log: AcceptorLog | None = None

    def reopen(self, node_id: int = NODE_ID) -> AcceptorLog:
        self.close()
        if isinstance(self.storage, MemoryDisk):
            self.log = MemoryAcceptorLog.open(self.storage, node_id=NodeId(node_id), rng=Random(7))
        else:
            self.log = open_sqlite_acceptor_log(self.storage, node_id)
        return self.log

    def close(self) -> None:
        if self.log is not None:
            self.log.close()

    def set_full(self, full: bool) -> None:
        if isinstance(self.log, SqliteAcceptorLog):
            self.log._connection.execute(f"PRAGMA max_page_count = {1 if full else 1 << 30}").fetchall()
        else:
            self.storage.full = full


@pytest.fixture(params=["sqlite", "memory"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path / "data" if request.param == "sqlite" else MemoryDisk())
    yield disk
    disk.close()


def cluster_info(storage_id: bytes) -> ClusterInfo:
    storage_ids = {NODE_ID: storage_id, NodeId(2): b"2" * 16}
    return ClusterInfo(
        cluster_id=b"c" * 16, storage_ids=storage_ids, peers={NODE_ID: "a:1", NodeId(2): "b:2"}, reconfig_delay_slots=64
    )


def test_new_log_is_empty(disk: Disk) -> None:
    log = disk.reopen()

    assert log.identity.node_id == NODE_ID
    assert len(log.identity.storage_id) == 16
    assert log.identity.incarnation == 1
    assert log.identity.cluster_id is None
    assert log.cluster_info is None
    assert log.sequence == 0
    assert log.recover(from_slot=Slot(0)) == RecoveredLog(
        promised=ZERO_BALLOT, accepted={}, first_slot=Slot(0), log_end=Slot(0)
    )


def test_restart_increments_incarnation_and_keeps_storage_id(disk: Disk) -> None:
    identities = [disk.reopen().identity for _ in range(3)]
    assert [identity.incarnation for identity in identities] == [1, 2, 3]
    assert len({identity.storage_id for identity in identities}) == 1


def test_records_survive_restart(disk: Disk) -> None:
    log = disk.reopen()
    log.append(write(promise(round_=3), accept(slot=0, round_=3, data=b"zero"), accept(slot=1, round_=3, data=b"one")))
    log.append(write(accept(slot=7, round_=3, data=b"seven")))
    log = disk.reopen()

    assert log.sequence == 4
    assert log.recover(from_slot=Slot(1)) == RecoveredLog(
        promised=ballot(3),
        accepted={
            Slot(1): AcceptedValue(ballot(3), Payload(b"one")),
            Slot(7): AcceptedValue(ballot(3), Payload(b"seven")),
        },
        first_slot=Slot(0),
        log_end=Slot(8),
    )


def test_all_value_kinds_round_trip(disk: Disk) -> None:
    configuration = ClusterConfiguration(
        epoch=2, voters=(NodeId(1), NodeId(10)), learners=(NodeId(2),), addresses={NodeId(10): "h:1", NodeId(2): "ü:2"}
    )
    values: tuple[Value, ...] = (Noop(), Payload(b""), Payload(bytes(range(256))), configuration)
    log = disk.reopen()
    log.append(write(*(AcceptRecord(Slot(slot), ballot(1), value) for slot, value in enumerate(values))))
    log = disk.reopen()
    assert tuple(stored.value for stored in log.recover(from_slot=Slot(0)).accepted.values()) == values
    assert tuple(entry.value for entry in log.read_decided(Slot(0), Slot(9), bytes_max=1 << 20)) == values


def test_latest_record_of_slot_wins(disk: Disk) -> None:
    log = disk.reopen()
    log.append(write(accept(slot=0, round_=1, data=b"old"), accept(slot=0, round_=2, data=b"new")))
    log.append(write(learn(slot=0, round_=1, data=b"decided")))
    log = disk.reopen()
    decided = {Slot(0): AcceptedValue(ballot(1), Payload(b"decided"), learned=True)}
    assert log.recover(from_slot=Slot(0)).accepted == decided
    assert log.read_decided(Slot(0), Slot(1), bytes_max=1) == (DecidedEntry(Slot(0), ballot(1), Payload(b"decided")),)


def test_accept_raises_promise_but_learn_does_not(disk: Disk) -> None:
    log = disk.reopen()
    log.append(
        write(
            promise(round_=2),
            accept(slot=0, round_=5, data=b"a"),
            learn(slot=1, round_=9, data=b"b"),
            promise(round_=4),
        )
    )
    log = disk.reopen()
    assert log.recover(from_slot=Slot(0)).promised == ballot(5)


def test_read_decided_stops_at_gap_end_or_size_limit(disk: Disk) -> None:
    log = disk.reopen()
    log.append(write(*(accept(slot=slot, round_=1, data=bytes(100)) for slot in (0, 1, 2, 4))))

    def slots(start: int, end: int, bytes_max: int = 1 << 20) -> list[int]:
        return [entry.slot for entry in log.read_decided(Slot(start), Slot(end), bytes_max=bytes_max)]

    assert slots(0, 9) == [0, 1, 2]
    assert slots(1, 2) == [1]
    assert slots(3, 9) == []
    assert slots(4, 9) == [4]
    assert slots(2, 2) == []
    assert slots(0, 9, bytes_max=250) == [0, 1]
    assert slots(0, 9, bytes_max=1) == [0], "the first entry is exempt from the limit"


def test_sparse_slots(disk: Disk) -> None:
    log = disk.reopen()
    far = 10**12
    log.append(
        write(
            accept(slot=5, round_=1, data=b"near"),
            accept(slot=far, round_=1, data=b"far"),
            accept(slot=far - 1, round_=1, data=b"before"),
        )
    )

    recovered = log.recover(from_slot=Slot(6))

    assert list(recovered.accepted) == [far - 1, far]
    assert recovered.log_end == far + 1


def test_truncation_keeps_promise_and_later_slots(disk: Disk) -> None:
    log = disk.reopen()
    log.append(
        write(
            promise(round_=7),
            accept(slot=0, round_=7, data=b"zero"),
            accept(slot=1, round_=7, data=b"old"),
            accept(slot=2, round_=7, data=b"two"),
        )
    )
    log.append(write(accept(slot=3, round_=7, data=b"three"), accept(slot=1, round_=8, data=b"new")))
    # The log copies its `sequence` to a separate file, and truncation spares all records newer than the copy on disk.
    log = disk.reopen()  # brings that copy up to date

    log.truncate(first_slot=Slot(2))
    log.append(write(accept(slot=4, round_=8, data=b"four")))
    log = disk.reopen()
    recovered = log.recover(from_slot=Slot(2))
    assert (recovered.promised, recovered.first_slot, recovered.log_end) == (ballot(8), 2, 5)
    assert [stored.value for stored in recovered.accepted.values()] == [
        Payload(value) for value in (b"two", b"three", b"four")
    ]


def test_truncation_beyond_end_of_log(disk: Disk) -> None:
    """This happens after a snapshot install."""
    log = disk.reopen()
    log.append(write(promise(round_=7), accept(slot=0, round_=7, data=b"zero"), accept(slot=9, round_=7, data=b"nine")))
    log = disk.reopen()
    log.truncate(first_slot=Slot(50))
    log = disk.reopen()
    assert log.recover(from_slot=Slot(50)) == RecoveredLog(
        promised=ballot(7), accepted={}, first_slot=Slot(50), log_end=Slot(50)
    )
    log.append(write(accept(slot=50, round_=7, data=b"fifty")))
    log = disk.reopen()
    assert log.recover(from_slot=Slot(50)).log_end == 51


def test_cluster_info_is_stored_once(disk: Disk) -> None:
    log = disk.reopen()
    info = cluster_info(log.identity.storage_id)
    log.store_cluster_info(info)
    log.store_cluster_info(info)
    with pytest.raises(WrongCluster, match="cluster id"):
        log.store_cluster_info(replace(info, cluster_id=b"d" * 16))
    with pytest.raises(WrongCluster, match="reconfig_delay_slots=65"):
        log.store_cluster_info(replace(info, reconfig_delay_slots=65))
    log = disk.reopen()
    assert log.identity.cluster_id == b"c" * 16
    assert log.cluster_info == info


def test_cluster_info_with_wrong_storage_id_is_rejected(disk: Disk) -> None:
    log = disk.reopen()
    with pytest.raises(WrongCluster, match="storage id of node 1"):
        log.store_cluster_info(cluster_info(b"x" * 16))
    assert log.identity.cluster_id is None


def test_peer_log_sequences_are_durable_and_monotonic(disk: Disk) -> None:
    """A node remembers how long each peer's log was, to notice if the peer loses records."""
    log = disk.reopen()
    assert log.peer_log_sequence(NodeId(2)) == 0
    log.record_peer_log_sequence(NodeId(2), log_sequence=10)
    log.append(write(promise(round_=1)))
    log.record_peer_log_sequence(NodeId(2), log_sequence=9)
    log.record_peer_log_sequence(NodeId(3), log_sequence=4)
    assert log.peer_log_sequence(NodeId(2)) == 10
    log = disk.reopen()
    assert (log.peer_log_sequence(NodeId(2)), log.peer_log_sequence(NodeId(3))) == (10, 4)


def test_wrong_node_id_is_rejected(disk: Disk) -> None:
    disk.reopen().close()
    with pytest.raises(WrongNode, match="belongs to node 1, this is node 2"):
        disk.reopen(2)
    log = disk.reopen()
    assert log.identity.incarnation == 2


def test_log_is_usable_after_disk_full(disk: Disk) -> None:
    log = disk.reopen()
    log.append(write(accept(slot=0, round_=1, data=b"before")))
    disk.set_full(True)
    with pytest.raises(DiskFull):
        log.append(write(accept(slot=1, round_=2, data=bytes(4_000_000)), promise(round_=9)))
    assert log.sequence == 1
    assert log.recover(from_slot=Slot(0)).promised == ballot(1)
    disk.set_full(False)
    log.append(write(accept(slot=1, round_=2, data=b"after")))
    log = disk.reopen()
    assert log.sequence == 2
    assert [entry.value for entry in log.read_decided(Slot(0), Slot(9), bytes_max=1 << 20)] == [
        Payload(b"before"),
        Payload(b"after"),
    ]


def test_stats(disk: Disk) -> None:
    log = disk.reopen()
    before = log.stats()
    log.append(write(promise(round_=1), accept(slot=0, round_=1, data=bytes(5000))))
    log.append(write(accept(slot=1, round_=1, data=b"")))
    after = log.stats()

    assert after.commits - before.commits == 2
    assert (before.records, after.records) == (0, 3)
    assert after.bytes_on_disk > 5000


def test_replacement_votes_under_the_id_of_its_generation(disk: Disk) -> None:
    log = disk.reopen()
    assert log.acceptor_id == NODE_ID
    member = make_acceptor_id(NODE_ID, generation=1)
    members = ClusterConfiguration(2, (member,), storage_ids={member: log.identity.storage_id})
    info = replace(cluster_info(b"1" * 16), generation=1)
    with pytest.raises(WrongCluster):
        log.store_cluster_info(info)
    log.store_cluster_info(replace(info, latest_configuration=members))
    assert disk.reopen().acceptor_id == member


@pytest.mark.parametrize("sync", [False, True])
def test_only_synced_configurations_and_truncations_survive_a_power_loss(sync: bool) -> None:
    disk = Disk(MemoryDisk())
    log = disk.reopen()
    log.store_cluster_info(cluster_info(log.identity.storage_id))
    log.truncate(first_slot=Slot(5), sync=sync)
    log.store_configuration(replace(log.cluster_info.configuration, epoch=2), sync=sync)
    disk.storage.lose_power(surviving_commits=0)
    log = Disk(disk.storage).reopen()
    assert (log.slot_range[0], log.cluster_info.configuration.epoch) == ((5, 2) if sync else (0, 1))


def test_slots_far_below_a_truncation_cannot_be_read(disk: Disk) -> None:
    log = disk.reopen()
    log.append(write(accept(slot=0, round_=1, data=b"a")))
    log.truncate(first_slot=Slot(100_000))
    assert log.read_decided(Slot(0), Slot(1), bytes_max=100) == ()
