"""Handshake verification and encoding.

Node 2 dials node 1. A handshake's `version` is the highest cluster version that its sender supports, which error
messages also call the peer protocol. The `_seen` fields hold the highest values that node 1 has seen from node 2.

Each `Channel` (consensus messages or bulk transfers) has its own connection.
"""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kvproto import paxos_pb2 as pb

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.peers.transport.handshake import (
    Channel,
    Handshake,
    HandshakeContext,
    HandshakeRejection,
    handshake_from_wire,
    handshake_to_wire,
    verify_handshake,
)
from kvstore.peers.transport.wire import SQLITE_INTEGER_MAX, MalformedMessage, encode_frame, parse_frame
from kvstore.state.slots.timeline import Run, TimelineTail
from tests.peers.transport.messages import ACCEPTOR_IDS, CONFIGURATIONS, HYPOTHESIS_SETTINGS
from tests.peers.transport.peers import CLUSTER_ID, DIALER_ID, LISTENER_ID, STORAGE_IDS, make_handshake

MEMBERS = ClusterConfiguration(epoch=1, voters=(LISTENER_ID, DIALER_ID), storage_ids=STORAGE_IDS, version=3)
HANDSHAKE = make_handshake(configuration=MEMBERS, incarnation=4, log_sequence=1_000)
CONTEXT = HandshakeContext(
    acceptor_id=LISTENER_ID,
    cluster_id=CLUSTER_ID,
    configuration=MEMBERS,
    incarnation_seen=4,
    log_sequence_seen=1_000,
)

MISMATCHES = [
    ({"version": 2}, "node 2 supports version 2, but the cluster is at version 3"),
    ({"configuration": dataclasses.replace(MEMBERS, epoch=2, version=99)}, "but the cluster is at version 99"),
    ({"version": 99, "configuration": dataclasses.replace(MEMBERS, epoch=2, version=99)}, "node 1 supports version"),
    ({"cluster_id": b"\xdd" * 8}, f"cluster {'dd' * 8}, this node to cluster {CLUSTER_ID.hex()}"),
    ({"cluster_id": b""}, "belongs to cluster none"),
    ({"to_acceptor_id": AcceptorId(3)}, "dialed node 3, but reached node 1"),
    ({"acceptor_id": LISTENER_ID, "storage_id": STORAGE_IDS[LISTENER_ID]}, "two nodes are running with node id 1"),
    ({"acceptor_id": AcceptorId(9)}, "node 9 is not a member"),
    ({"storage_id": b"\xee" * 16}, f"storage id {'ee' * 16}, but the cluster expects {'02' * 16}"),
    ({"incarnation": 3}, "incarnation 3, below the last seen, 4"),
    ({"log_sequence": 999}, "log sequence 999, below the last seen, 1000"),
]


@pytest.mark.parametrize("channel", Channel)
@pytest.mark.parametrize(("changes", "error"), MISMATCHES)
def test_mismatched_field_is_rejected(changes: dict[str, object], error: str, channel: Channel) -> None:
    rejection = verify_handshake(dataclasses.replace(HANDSHAKE, channel=channel, **changes), CONTEXT)

    assert rejection is not None
    assert error in rejection.reason
    assert rejection.log_sequence_seen == (1_000 if "log_sequence" in changes else 0)
    assert rejection.incarnation_seen == (4 if "incarnation" in changes else 0)


@pytest.mark.parametrize("channel", Channel)
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"incarnation": 5},
        {"incarnation": 5, "log_sequence": 1_000_000},
        {"version": 99},
        {"configuration": dataclasses.replace(MEMBERS, epoch=7)},
    ],
)
def test_restart_log_growth_and_epoch_change_are_accepted(changes: dict[str, object], channel: Channel) -> None:
    assert verify_handshake(dataclasses.replace(HANDSHAKE, channel=channel, **changes), CONTEXT) is None


def test_first_contact_with_empty_log_is_accepted() -> None:
    context = dataclasses.replace(CONTEXT, incarnation_seen=0, log_sequence_seen=0)

    assert verify_handshake(dataclasses.replace(HANDSHAKE, incarnation=1, log_sequence=0), context) is None


def test_member_without_known_storage_id_is_rejected() -> None:
    context = dataclasses.replace(CONTEXT, configuration=dataclasses.replace(MEMBERS, storage_ids={}))

    assert verify_handshake(HANDSHAKE, context) == HandshakeRejection(
        "node 2 is not a member: the configuration has nodes 1, 2", configuration=context.configuration
    )


@HYPOTHESIS_SETTINGS
@given(
    handshake=st.builds(
        Handshake,
        cluster_id=st.binary(max_size=16),
        acceptor_id=ACCEPTOR_IDS,
        storage_id=st.binary(max_size=20),
        incarnation=st.integers(0, SQLITE_INTEGER_MAX),
        configuration=CONFIGURATIONS,
        start_id=st.integers(0, 2**64 - 1),
        timeline=st.builds(
            TimelineTail, st.integers(0, 99), st.tuples(st.builds(Run, st.integers(0, 99), st.binary()))
        ),
        log_sequence=st.integers(0, SQLITE_INTEGER_MAX),
        to_acceptor_id=st.just(AcceptorId(0)) | ACCEPTOR_IDS,
        channel=st.sampled_from(Channel),
        version=st.integers(0, 2**32 - 1),
    )
)
def test_handshake_round_trip_and_verification_never_raise(handshake: Handshake) -> None:
    decoded = handshake_from_wire(parse_frame(encode_frame((), handshake=handshake_to_wire(handshake))))

    assert decoded == handshake
    assert verify_handshake(decoded, CONTEXT) is None or str(node_id_of(handshake.acceptor_id)) in str(
        verify_handshake(decoded, CONTEXT)
    )


@pytest.mark.parametrize(
    ("wire", "error"),
    [
        (None, "does not start with a handshake"),
        (pb.Handshake(acceptor_id=2), "unknown channel 0"),
        (pb.Handshake(acceptor_id=2, channel=7), "unknown channel 7"),
        (pb.Handshake(channel=pb.CHANNEL_BULK), "invalid node id 0"),
        (
            pb.Handshake(acceptor_id=2, channel=pb.CHANNEL_BULK, incarnation=2**63),
            f"node 2 has incarnation {2**63}, above",
        ),
        (
            pb.Handshake(acceptor_id=2, channel=pb.CHANNEL_BULK, log_sequence=2**64 - 1),
            f"log_sequence {2**64 - 1}, above",
        ),
    ],
)
def test_malformed_handshake_is_rejected(wire: pb.Handshake | None, error: str) -> None:
    with pytest.raises(MalformedMessage, match=error):
        handshake_from_wire(pb.Frame(handshake=wire))
