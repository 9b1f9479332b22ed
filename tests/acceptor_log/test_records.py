"""Records round-trip through the SQLite and in-memory Paxos logs, and the stored encoding of values never changes.

A `LearnRecord` stores a decided value without voting for it. A value is encoded as a version byte, a kind byte and its
content. A `ClusterConfiguration` is a member list, numbered by its `epoch`.
"""

import tempfile
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.acceptor_log.errors import (
    UnknownFormat,
)
from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.acceptor_log.records import LogRow, compute_checksum, decode_value, encode_value, verify_checksum
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptedValue, AcceptRecord, LearnRecord, PromiseRecord, Record
from kvstore.paxos.types import ZERO_BALLOT, Ballot, NodeId, Noop, Payload, Slot, Value
from tests.acceptor_log.helpers import NODE_ID, ballot, open_sqlite_acceptor_log, write

ballots = st.builds(Ballot, st.integers(1, 2**40), st.integers(1, 9).map(NodeId))
# Slots come from a small range, so that they repeat; from around 1,024, where the log's index starts a new block; or
# from far beyond the rest.
slots = st.one_of(st.integers(0, 12), st.integers(1020, 1030), st.just(2**40)).map(Slot)
nodes = st.integers(1, 20).map(NodeId)
configurations = st.builds(
    ClusterConfiguration,
    epoch=st.integers(0, 100),
    voters=st.sets(nodes, min_size=1).map(lambda voters: tuple(sorted(voters))),
    addresses=st.dictionaries(nodes, st.text(max_size=20)),
)
values = st.one_of(st.just(Noop()), st.binary(max_size=200).map(Payload), configurations)
records = st.one_of(
    st.builds(PromiseRecord, ballots),
    st.builds(AcceptRecord, slots, ballots, values),
    st.builds(LearnRecord, slots, ballots, values),
)
RESTART = None
steps = st.lists(st.one_of(st.just(RESTART), st.lists(records, min_size=1, max_size=8)), max_size=8)

CONFIGURATION = ClusterConfiguration(
    epoch=7,
    voters=(NodeId(1), NodeId(12)),
    learners=(NodeId(3),),
    addresses={NodeId(12): "b:2", NodeId(1): "a:1"},
)


@pytest.mark.slow
@given(history=steps)
@settings(max_examples=25, deadline=None)
def test_random_appends_and_restarts_match_model(history: list[list[Record] | None]) -> None:
    disk = MemoryDisk()
    with tempfile.TemporaryDirectory() as directory:

        def start() -> tuple[AcceptorLog, AcceptorLog]:
            return open_sqlite_acceptor_log(Path(directory)), MemoryAcceptorLog.open(
                disk, node_id=NODE_ID, rng=Random(1)
            )

        logs = start()
        promised, newest, record_count = ZERO_BALLOT, dict[Slot, AcceptedValue](), 0
        for batch in history:
            if batch is RESTART:
                for log in logs:
                    log.close()
                logs = start()
                continue
            record_count += len(batch)
            for record in batch:
                if not isinstance(record, LearnRecord):
                    promised = max(promised, record.ballot)
                if not isinstance(record, PromiseRecord):
                    newest[record.slot] = AcceptedValue(
                        record.ballot, record.value, learned=isinstance(record, LearnRecord)
                    )
            for log in logs:
                log.append(write(*batch))
        for log in logs:
            log.close()

        for log in start():
            recovered = log.recover(from_slot=Slot(0))
            assert log.sequence == record_count  # records are numbered from 1 in append order
            assert recovered.promised == promised
            assert recovered.accepted == newest
            assert list(recovered.accepted) == sorted(newest)
            assert recovered.log_end == max(newest, default=-1) + 1
            for slot, stored in newest.items():
                (entry,) = log.read_decided(slot, Slot(slot + 1), bytes_max=1)  # one entry always fits
                assert (entry.slot, entry.ballot, entry.value) == (slot, stored.ballot, stored.value)
            log.close()


@pytest.mark.parametrize(
    ("value", "encoded"),
    [
        (Noop(), b"\x01\x00"),
        (Payload(b""), b"\x01\x01"),
        (Payload(b"\x00\xff"), b"\x01\x01\x00\xff"),
        (
            CONFIGURATION,
            (
                # The empty fields and "version" are fields of `ClusterConfiguration` that were left at their defaults.
                b'\x01\x02{"addresses":{"1":"a:1","12":"b:2"},"change_ids":[],"epoch":7,"learners":[3],"leaving":[],'
                b'"promoting":[],"read_lease_ms":0,"removed":[],"storage_ids":{},"version":0,"voters":[1,12]}'
            ),
        ),
    ],
)
def test_value_encoding_is_stable(value: Value, encoded: bytes) -> None:
    assert encode_value(value) == encoded
    assert decode_value(encoded) == value


def test_unknown_value_version_is_rejected() -> None:
    with pytest.raises(UnknownFormat, match=r"a value in the acceptor log has format version 2, .* version 1"):
        decode_value(b"\x02\x01abc")


def test_intact_record_of_an_unknown_kind_is_refused() -> None:
    checksum = compute_checksum(1, 99, 0, ballot(1), b"value")
    with pytest.raises(UnknownFormat):
        verify_checksum(LogRow(1, 99, 0, *ballot(1), b"value", checksum, b""))
