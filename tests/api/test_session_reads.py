"""Reads on the session stream: one confirmation for many, gets in columns, pages that wait for nobody."""

import pytest
from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import Read

from kvstore.api import ApiError
from kvstore.api.session import READ_BYTES_MAX
from tests.api.conversations import run, session_client
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import delete, get, put, txn


def test_the_reads_of_a_batch_share_one_confirmation():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            talk.send(talk.write(1, put=put(b"a", b"1")))
            await talk.receive()
            before = replica.read_barriers
            reads = tuple(Read(number=n, range=get(b"a")) for n in range(1, 51))
            talk.send(reads=(*reads, Read(number=51, txn=txn(success=[get(b"a")]))))
            answers = await talk.receive()
            assert replica.read_barriers == before + 1
            assert [answer.number for answer in answers.reads] == list(range(1, 52))
            assert {answer.range.kvs[0].value for answer in answers.reads[:50]} == {b"1"}
            assert answers.reads[50].txn.responses[0].response_range.kvs[0].value == b"1"

    run(story)


def test_gets_travel_in_columns():
    """What is there, what was deleted and what never was, after one confirmation; a refusal is among the reads."""

    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            for key, value in ((b"a", b"1"), (b"b", b"2"), (b"a", b"3")):
                replica.apply(Entry(put=put(key, value)))
            replica.apply(Entry(delete_range=delete(b"b")))
            before = replica.read_barriers
            talk.get([1, 2, 3, 4], [b"a", b"b", b"", b"c"])
            answers = await talk.receive()
            assert replica.read_barriers == before + 1
            found = answers.get_results
            columns = (found.values, found.create_revisions, found.mod_revisions, found.versions, found.leases)
            assert list(zip(found.numbers, *columns, strict=True)) == [
                (1, b"3", 2, 4, 2, 0),
                (2, b"", 0, 0, 0, 0),
                (4, b"", 0, 0, 0, 0),
            ]
            (refused,) = answers.reads
            assert (refused.number, refused.error.message) == (3, "etcdserver: key is not provided")

    run(story)


def test_what_gets_find_is_made_as_it_is_read():
    """Ten values of a MiB are more than may wait for a client."""

    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            replica.apply(Entry(put=put(b"a", b"v" * (1 << 20))))
            talk.get(range(1, 11), [b"a"] * 10)
            numbers = []
            while len(numbers) < 10:
                found = (await talk.receive()).get_results
                assert sum(map(len, found.values)) <= READ_BYTES_MAX + (1 << 20)
                assert len(found.numbers) < 10
                numbers += found.numbers
            assert numbers == list(range(1, 11))

    run(story)


def test_gets_with_more_numbers_than_keys_end_the_stream():
    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            await talk.open()
            talk.get([1, 2], [b"a"])
            with pytest.raises(ApiError, match="gets 1 keys under 2 numbers"):
                await talk.receive()

    run(story)


def test_serializable_reads_wait_for_nobody():
    async def story() -> None:
        replica = FakeReplica()
        async with session_client(replica) as talk:
            await talk.open()
            replica.quorum.clear()
            talk.send(reads=(Read(number=1, range=get(b"a")), Read(number=2, range=get(b"a", serializable=True))))
            (answer,) = (await talk.receive()).reads
            assert answer.number == 2
            replica.quorum.set()
            (answer,) = (await talk.receive()).reads
            assert answer.number == 1

    run(story)


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (Read(number=1, range=get(b"a", revision=99)), "required revision is a future revision"),
        (Read(number=1, txn=txn(success=[put(b"a")])), "a read must not write"),
        (Read(number=1), "an empty read"),
    ],
    ids=lambda value: str(value).replace("\n", " ")[:40],
)
def test_a_read_that_cannot_be_answered_is_refused(read, text):
    async def story() -> None:
        async with session_client(FakeReplica()) as talk:
            await talk.open()
            talk.send(reads=(read,))
            (answer,) = (await talk.receive()).reads
            assert text in answer.error.message

    run(story)
