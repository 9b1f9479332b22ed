"""The text of events, which follows the fields of their dataclasses."""

from dataclasses import dataclass

from kvproto.command_pb2 import CommandBatch, Entry
from kvsim.event_text import describe, format_event, label
from kvsim.events import MessageSent

from kvstore.paxos.messages import Accept
from kvstore.paxos.types import Ballot, Payload


def test_new_message_shows_the_fields_that_differ_from_their_defaults() -> None:
    @dataclass
    class Probe:
        ballot: Ballot
        ttls_s: dict[int, int]
        digest: bytes
        is_urgent: bool = False

    probe = Probe(Ballot(2, 3), {9: 1, 7: 5}, bytes(range(32)))
    assert describe(probe) == label(probe) == "Probe(ballot=2.3 ttls_s={7: 5, 9: 1} digest=000102030405)"


def test_event_shows_the_commands_of_a_payload_and_a_label_only_their_gist() -> None:
    origin = {"acceptor_id": 1, "incarnation": 2, "batch_number": 3}
    batch = CommandBatch(origin=origin, entries=[Entry(session=4, put={"key": b"x", "value": b"1"})])
    accept = Accept(Ballot(1, 1), 5, Payload(batch.SerializeToString()), decided_end=4)
    assert format_event(MessageSent(0.5, 8, 1, 2, accept, causes=(7,))).strip() == (
        "0.500000 MessageSent message_id=8 sender=1 to=2 message=Accept(ballot=1.1 slot=5 "
        "value=batch 1.2.3 [Entry(session=4 put=PutRequest(key='x' value='1'))] decided_end=4) causes=[7]"
    )
    assert label(accept) == "Accept 1.1 slot 5: put x=1"
