"""Round trips of peer messages and frames, and rejection of malformed input.

A frame is a batch of messages, with an optional handshake. A long reply is split into *pages*, and `page_start` is the
first slot of a page. Error messages write a ballot as ROUND.ACCEPTOR_ID.
"""

import contextlib
import typing

import pytest
from google.protobuf.json_format import ParseDict
from hypothesis import given
from hypothesis import strategies as st
from kvproto import paxos_pb2 as pb
from kvproto.command_pb2 import CommandBatch

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.messages import Accept, Heartbeat, Message
from kvstore.paxos.types import AcceptorId, Ballot, Payload, Slot
from kvstore.peers.transport import paxos_codec
from kvstore.peers.transport.codec import PeerMessage, decode_messages, encode
from kvstore.peers.transport.wire import SQLITE_INTEGER_MAX, MalformedMessage, encode_frame, parse_frame
from tests.peers.transport.messages import BATCHES, HYPOTHESIS_SETTINGS, MESSAGES, STRATEGY_BY_TYPE, TEXTS

BALLOT = {"round": 3, "acceptor_id": 1}
NOOP = {"noop": {}}


def decode(raw: bytes) -> PeerMessage:
    (message,) = decode_messages(parse_frame(encode_frame([raw])))
    return message


def entry(slot: int, **changes: object) -> dict[str, object]:
    return {"slot": slot, "ballot": BALLOT, "value": NOOP} | changes


@st.composite
def any_peer_messages(draw: st.DrawFn, kind: str) -> pb.PeerMessage:
    """Generate schema-valid messages with boundary numbers, missing fields and unordered lists."""
    numbers = st.sampled_from(
        [0, 1, 2, 3, SQLITE_INTEGER_MAX - 1, SQLITE_INTEGER_MAX, SQLITE_INTEGER_MAX + 1, 2**64 - 1]
    )

    def fill(message: typing.Any) -> None:
        for field in message.DESCRIPTOR.fields:
            if field.containing_oneof is None and draw(st.integers(0, 3)) > 0:
                set_field(message, field)
        for oneof in message.DESCRIPTOR.oneofs:
            chosen = draw(st.sampled_from([None, *oneof.fields]))
            if chosen is not None:
                set_field(message, chosen)

    def set_field(message: typing.Any, field: typing.Any) -> None:
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            for key in draw(st.lists(st.integers(0, 3), max_size=3)):
                getattr(message, field.name)[key] = scalar(field.message_type.fields_by_name["value"])
        elif field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED:
            for _ in range(draw(st.integers(0, 3))):
                if field.message_type is None:
                    getattr(message, field.name).append(
                        scalar(field) if field.cpp_type == field.CPPTYPE_STRING else draw(st.integers(0, 4))
                    )
                else:
                    fill(getattr(message, field.name).add())
        elif field.message_type == CommandBatch.DESCRIPTOR:
            getattr(message, field.name).CopyFrom(draw(BATCHES))  # the codec does not validate commands
        elif field.message_type is not None:
            getattr(message, field.name).SetInParent()
            fill(getattr(message, field.name))
        else:
            setattr(message, field.name, scalar(field))

    def scalar(field: typing.Any) -> object:
        strategies = {
            field.TYPE_UINT64: numbers,
            field.TYPE_UINT32: st.integers(0, 3),
            field.TYPE_INT64: st.sampled_from([-(2**63), -1, 0, 1, SQLITE_INTEGER_MAX]),
            field.TYPE_DOUBLE: st.floats(),
            field.TYPE_BOOL: st.booleans(),
            field.TYPE_STRING: TEXTS,
            field.TYPE_BYTES: st.binary(max_size=5),
        }
        return draw(strategies[field.type])

    wire = pb.PeerMessage()
    set_field(wire, wire.DESCRIPTOR.fields_by_name[kind])
    return wire


def test_strategies_cover_every_message_type() -> None:
    assert set(STRATEGY_BY_TYPE) == set(typing.get_args(PeerMessage))
    on_wire = {field.message_type.name for field in pb.PeerMessage.DESCRIPTOR.fields}
    assert {kind.__name__ for kind in STRATEGY_BY_TYPE} == on_wire


@HYPOTHESIS_SETTINGS
@given(message=MESSAGES)
def test_paxos_codec_converts_only_paxos_messages(message: PeerMessage) -> None:
    wire = pb.PeerMessage.FromString(encode(message))
    if isinstance(message, Message):
        assert paxos_codec.to_wire(message) == wire
        assert paxos_codec.from_wire(wire) == message
    else:
        with pytest.raises(MalformedMessage):
            paxos_codec.from_wire(wire)


@pytest.mark.slow
@pytest.mark.parametrize("kind", STRATEGY_BY_TYPE, ids=lambda kind: kind.__name__)
@HYPOTHESIS_SETTINGS
@given(data=st.data())
def test_message_round_trip(kind: type, data: st.DataObject) -> None:
    message = data.draw(STRATEGY_BY_TYPE[kind])

    raw = encode(message)

    assert decode(raw) == message
    assert encode(decode(raw)) == raw


@HYPOTHESIS_SETTINGS
@given(messages=st.lists(MESSAGES, max_size=8), has_handshake=st.booleans())
def test_frame_round_trip_matches_protobuf(messages: list[PeerMessage], has_handshake: bool) -> None:
    # The values are arbitrary. `log_sequence` is the number of the last record in the sender's log.
    handshake = pb.Handshake(acceptor_id=7, log_sequence=9) if has_handshake else None

    raw = encode_frame(map(encode, messages), handshake=handshake)

    frame = parse_frame(raw)
    assert decode_messages(frame) == messages
    assert frame.HasField("handshake") == has_handshake
    assert frame.handshake == (handshake or pb.Handshake())
    protobufs = [pb.PeerMessage.FromString(encode(message)) for message in messages]
    assert frame == pb.Frame(handshake=handshake, messages=protobufs)


@pytest.mark.parametrize("size", [0, 1, 127, 128, 16_383, 16_384, 300_000])
def test_frame_length_prefix_boundaries(size: int) -> None:
    large = Accept(Ballot(1, AcceptorId(1)), Slot(0), Payload(b"x" * size), decided_end=Slot(0))
    small = Heartbeat(Ballot(1, AcceptorId(1)), decided_end=Slot(0), heartbeat_number=0, sent_at=0.0)

    assert decode_messages(parse_frame(encode_frame([encode(large), encode(small)]))) == [large, small]


@HYPOTHESIS_SETTINGS
@given(raw=st.binary(max_size=300))
def test_random_bytes_raise_only_malformed_message(raw: bytes) -> None:
    with contextlib.suppress(MalformedMessage):
        decode(raw)
    with contextlib.suppress(MalformedMessage):
        decode_messages(parse_frame(raw))


@HYPOTHESIS_SETTINGS
@given(message=MESSAGES, data=st.data())
def test_corrupted_message_is_rejected_or_valid(message: PeerMessage, data: st.DataObject) -> None:
    raw = bytearray(encode(message))
    position = data.draw(st.integers(0, max(0, len(raw) - 1)))
    match data.draw(st.sampled_from(["truncate", "flip", "insert"])):
        case "truncate":
            del raw[position:]
        case "flip" if raw:
            raw[position] ^= 1 << data.draw(st.integers(0, 7))
        case _:
            raw[position:position] = data.draw(st.binary(min_size=1, max_size=4))

    try:
        decoded = decode(bytes(raw))
    except MalformedMessage:
        return

    assert decode(encode(decoded)) == decoded


@pytest.mark.parametrize("kind", list(pb.PeerMessage.DESCRIPTOR.fields_by_name))
@HYPOTHESIS_SETTINGS
@given(data=st.data())
def test_arbitrary_protobuf_is_rejected_or_valid(kind: str, data: st.DataObject) -> None:
    wire = data.draw(any_peer_messages(kind))
    try:
        decoded = decode(wire.SerializeToString())
    except MalformedMessage:
        return

    assert decode(encode(decoded)) == decoded


def promise(*slots: int, **fields: object) -> dict[str, object]:
    return {"promise": {"ballot": BALLOT, "accepted": [entry(slot) for slot in slots], **fields}}


MALFORMED = [
    ({}, "unknown message kind"),
    ({"prepare": {"page_start": 1}}, "Prepare without ballot"),
    ({"prepare": {"ballot": {}}}, "zero ballot"),
    ({"prepare": {"ballot": {"round": 3}}}, "invalid ballot 3.0"),
    ({"nack": {"promised": {"acceptor_id": 3}}}, "invalid ballot 0.3"),
    ({"transfer": {"ballot": {"round": 2**63, "acceptor_id": 1}}}, f"round {2**63} exceeds"),
    ({"pre_vote_reply": {"pre_vote_id": 1}}, "PreVoteReply without promised"),
    ({"catch_up": {"page_start": 2**63}}, f"page_start {2**63} exceeds"),
    ({"accept": entry(SQLITE_INTEGER_MAX)}, f"slot {SQLITE_INTEGER_MAX} exceeds"),
    ({"accept": entry(4, value=None)}, "Accept in slot 4 without a value"),
    ({"accept": entry(4, value={})}, "without a value"),
    ({"accepted": {"ballot": BALLOT, "start": 4, "end": 4}}, "empty slot range"),
    ({"accepted": {"ballot": BALLOT, "start": 5, "end": 4}}, "empty slot range"),
    ({"heartbeat": {"ballot": BALLOT, "sent_at": "NaN"}}, "sent_at is nan"),
    ({"heartbeat_reply": {"ballot": BALLOT, "sent_at": "-Infinity"}}, "sent_at is -inf"),
    ({"decided": {"entries": [entry(3), entry(5)], "decided_end": 9}}, "gap between .* 3 and 5"),
    ({"decided": {"entries": [entry(3), entry(3)], "decided_end": 9}}, "gap between .* 3 and 3"),
    ({"decided": {"entries": [entry(3), entry(4)], "decided_end": 4}}, "slot 4 is not below decided_end"),
    ({"decided": {"entries": [entry(3, ballot=None)], "decided_end": 4}}, "DecidedEntry without ballot"),
    (promise(5, 4), "slot 4 is out of order"),
    (promise(4, 4), "slot 4 is out of order"),
    (promise(5, page_start=6), "slot 5 is out of order"),
    (promise(7, next_page_start=7), "slot 7 is out of order"),
    (promise(page_start=6, next_page_start=6), "from slot 6 has next_page_start 6"),
    (promise(accepted=[entry(4, value=None)]), "AcceptedEntry in slot 4 without a value"),
    ({"renew_leases_reply": {"lease_ids": [7], "ttls_s": [1, 2]}}, "2 TTLs for 1 leases"),
    ({"read_index_reply": {"index": 2**63}}, f"index {2**63} exceeds"),
]


@pytest.mark.parametrize(("wire", "error"), MALFORMED)
def test_malformed_message_is_rejected(wire: dict[str, object], error: str) -> None:
    raw = ParseDict(wire, pb.PeerMessage()).SerializeToString()

    with pytest.raises(MalformedMessage, match=error):
        decode(raw)


@pytest.mark.parametrize(
    ("configuration", "error"),
    [
        ({}, "voters must be non-empty"),
        ({"voters": [2, 1]}, r"sorted and distinct: \(2, 1\)"),
        ({"voters": [1, 1]}, r"sorted and distinct: \(1, 1\)"),
        ({"voters": [0, 1]}, "invalid node id 0"),
        ({"voters": [1], "learners": [0]}, "invalid node id 0"),
        ({"voters": [1], "addresses": {"0": "a:1"}}, "invalid node id 0"),
        ({"voters": [1, 2], "learners": [2]}, "learners must be distinct"),
        ({"voters": [1], "learners": [2, 2]}, "learners must be distinct"),
        ({"voters": [1], "epoch": 2**63}, f"epoch {2**63} exceeds"),
    ],
)
def test_invalid_configuration_is_rejected(configuration: dict[str, object], error: str) -> None:
    wire = {"accept": {"ballot": BALLOT, "value": {"configuration": configuration}}}
    raw = ParseDict(wire, pb.PeerMessage()).SerializeToString()

    with pytest.raises(MalformedMessage, match=error):
        decode(raw)


def test_addresses_are_decoded_in_node_order() -> None:
    configuration = ClusterConfiguration(
        epoch=1, voters=(AcceptorId(1), AcceptorId(2)), addresses={AcceptorId(2): "b", AcceptorId(1): "a"}
    )

    decoded = decode(encode(Accept(Ballot(1, AcceptorId(1)), Slot(0), configuration, decided_end=Slot(0))))

    assert isinstance(decoded, Accept)
    assert isinstance(decoded.value, ClusterConfiguration)
    assert decoded.value == configuration
    assert list(decoded.value.addresses) == [1, 2]


@pytest.mark.parametrize("number", [-1, 2**64])
def test_encoding_out_of_range_number_raises(number: int) -> None:
    with pytest.raises(ValueError, match="out of range"):
        encode(Heartbeat(Ballot(1, AcceptorId(1)), decided_end=Slot(number), heartbeat_number=0, sent_at=0.0))


@pytest.mark.parametrize("size", [2**15, 2**15 + 1, 2**21 - 1, 2**21])
def test_large_accept_round_trips(size: int) -> None:
    """Payloads above 32 KiB have their own encoder, and a length prefix grows by a byte at 2 MiB."""
    accept = Accept(Ballot(3, 2), slot=7, value=Payload(b"x" * size), decided_end=5)
    assert decode(encode(accept)) == accept
