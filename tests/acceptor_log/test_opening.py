"""The comparison of a log with its high-water mark, field by field."""

from dataclasses import replace
from random import Random

import pytest

from kvstore.acceptor_log.errors import (
    LogIntegrityError,
)
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.paxos.types import Slot
from tests.acceptor_log.helpers import NODE_ID, accept, ballot, promise, write


def open_log(disk: MemoryDisk) -> MemoryAcceptorLog:
    return MemoryAcceptorLog.open(disk, node_id=NODE_ID, rng=Random(1))


@pytest.fixture
def disk() -> MemoryDisk:
    """A log with one vote, for slot 0 in round 1."""
    disk = MemoryDisk()
    open_log(disk).append(write(accept(slot=0, round_=1, data=b"a")))
    return disk


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("node_id", 2),
        ("storage_id", b"s" * 16),
        ("incarnation", 2),
        ("cluster_id", b"cluster"),
        ("sequence", 2),
        ("chain_hash", b"h" * 16),
        ("promised", ballot(2)),
        ("highest_slot", 1),
        ("first_slot", 1),
    ],
)
def test_log_that_contradicts_any_field_of_its_mark_is_refused(disk: MemoryDisk, field: str, value: object) -> None:
    setattr(disk.high_water.mark, field, value)
    with pytest.raises(LogIntegrityError):
        open_log(disk)


def test_log_that_begins_after_its_mark_is_refused(disk: MemoryDisk) -> None:
    log, old_mark = open_log(disk), disk.high_water.mark
    log.append(write(promise(round_=2)))
    log.truncate(first_slot=Slot(1))
    disk.high_water.mark = old_mark
    with pytest.raises(LogIntegrityError):
        open_log(disk)


def test_mark_without_its_log_is_not_given_a_new_identity(disk: MemoryDisk) -> None:
    """A second identity would contradict the mark, and so prevent a reset."""
    disk.meta = None
    with pytest.raises(LogIntegrityError):
        open_log(disk)
    assert disk.meta is None


def test_mark_may_be_from_before_the_node_joined_its_cluster(disk: MemoryDisk) -> None:
    disk.meta = replace(disk.meta, identity=replace(disk.meta.identity, cluster_id=b"cluster"))
    assert open_log(disk).identity.cluster_id == b"cluster"


def test_log_without_its_mark_is_not_taken_for_a_new_one() -> None:
    disk = MemoryDisk()
    open_log(disk)
    disk.high_water.mark = None
    with pytest.raises(LogIntegrityError):
        open_log(disk)
