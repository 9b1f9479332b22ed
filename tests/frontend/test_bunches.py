"""Calls that come in one breath are answered together, and each client call gets what it would have got alone."""

import asyncio
from contextlib import asynccontextmanager

from kvproto.command_pb2 import PublishMember
from kvproto.etcd.rpc_pb2 import AlarmRequest, PutResponse, RangeResponse

from kvstore.frontend.admission import Quota, QuotaShare
from kvstore.sim.workloads.actions import expand_entries
from tests.frontend.fronts import Server, serve
from tests.net.http2.peer import HEADERS, Peer
from tests.state.helpers import entry, get, put
from tests.waiting import until

GET = tuple((name, value.replace("Put", "Range")) for name, value in HEADERS)


class Client(Peer):
    """The client's half, over a socket."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__()
        self._reader, self._writer = reader, writer

    def send(self) -> None:
        """All at once."""
        self._writer.write(self.client.data_to_send())

    async def answered(self, *calls: int) -> list[str]:
        """The status of each call, once all have ended."""
        self.send()
        while not set(calls) <= set(self.ended):
            for event in self.client.receive_data(await self._reader.read(1 << 20)):
                self._note(event, reads=True)
        return [(self.trailers.get(call) or self.headers[call])["grpc-status"] for call in calls]


@asynccontextmanager
async def client_of(served: Server):
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    try:
        yield Client(reader, writer)
    finally:
        writer.close()


def puts_proposed(served: Server) -> list[bytes]:
    return [one.put.key for one in expand_entries(served.replica.proposed)]


def test_puts_and_gets_of_one_breath_share_a_write_and_a_confirmation():
    async def story() -> None:
        async with serve() as served, client_of(served) as client:
            puts = [client.call(put(b"k%d" % number, b"v").SerializeToString()) for number in range(5)]
            assert await client.answered(*puts) == ["0"] * 5
            assert len(served.replica.proposed) == 1
            answers = [PutResponse.FromString(client.messages(call)[0]) for call in puts]
            assert [answer.header.revision for answer in answers] == [2, 3, 4, 5, 6]
            assert {answer.header.cluster_id for answer in answers} == {0xC1}

            gets = [client.call(get(b"k%d" % number).SerializeToString(), headers=GET) for number in range(6)]
            assert await client.answered(*gets) == ["0"] * 6
            assert served.replica.read_barriers == 1
            read = [RangeResponse.FromString(client.messages(call)[0]) for call in gets]
            assert [answer.count for answer in read] == [1, 1, 1, 1, 1, 0]
            assert read[4].kvs[0].mod_revision == 6

    asyncio.run(story())


def test_one_that_is_no_request_or_asks_for_more_is_answered_by_itself():
    async def story() -> None:
        async with serve() as served, client_of(served) as client:
            before = put(b"a", b"1", prev_kv=True).SerializeToString()
            calls = [client.call(data) for data in (put(b"a").SerializeToString(), b"\xff", before, b"")]
            calls.append(client.call(put(b"b").SerializeToString()))
            assert await client.answered(*calls) == ["0", "13", "0", "3", "0"]
            assert sorted(puts_proposed(served)) == [b"a", b"a", b"b"]

    asyncio.run(story())


def test_each_put_among_others_may_be_refused():
    async def story() -> None:
        async with serve() as served, client_of(served) as client:
            served.replica.apply(entry(PublishMember(node_id=1)))
            served.replica.apply(entry(AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")))
            calls = [client.call(put(b"k%d" % number).SerializeToString()) for number in range(3)]
            assert await client.answered(*calls) == ["8"] * 3
            assert client.headers[calls[1]]["grpc-message"] == "etcdserver: mvcc: database space exceeded"

    asyncio.run(story())


def test_a_call_that_is_cancelled_among_others_takes_none_of_them_along():
    async def story() -> None:
        async with serve() as served, client_of(served) as client:
            served.replica.quorum.clear()
            first, second, third = (client.call(put(b"k%d" % number).SerializeToString()) for number in range(3))
            client.send()
            await served.replica.has_waiters.wait()
            client.client.reset_stream(second)
            client.send()
            served.replica.quorum.set()
            assert await client.answered(first, third) == ["0", "0"]
            await until(lambda: served.frontend.in_flight == 0)

    asyncio.run(story())


def test_who_leaves_amid_many_calls_frees_their_places(caplog):
    async def story() -> None:
        async with serve() as served:
            served.replica.quorum.clear()
            async with client_of(served) as client:
                for number in range(3):
                    client.call(put(b"k%d" % number).SerializeToString())
                client.send()
                await until(lambda: served.frontend.in_flight == 3)
            await until(lambda: served.frontend.in_flight == 0)
            assert served.replica.waiting == 0

    asyncio.run(story())
    assert caplog.records == []


def test_who_fills_its_share_leaves_room_for_others():
    """One connection asks for all that a node answers at once; its share is half, and whoever comes is served."""

    async def story() -> None:
        async with serve(in_flight_max=8) as served, client_of(served) as greedy, client_of(served) as modest:
            served.replica.quorum.clear()
            asked = [greedy.call(put(b"g").SerializeToString()) for _ in range(10)]
            assert await greedy.answered(*asked[4:]) == ["8"] * 6
            assert served.frontend.in_flight == 4
            others = [modest.call(put(b"m").SerializeToString()) for _ in range(2)]
            modest.send()
            await until(lambda: served.frontend.in_flight == 6)
            served.replica.quorum.set()
            assert await greedy.answered(*asked[:4]) == ["0"] * 4
            assert await modest.answered(*others) == ["0"] * 2

    asyncio.run(story())


def test_however_many_take_all_they_can_something_is_left():
    stock = Quota(4096)
    taken = []
    for _ in range(8):
        share = QuotaShare(stock)
        while share.try_acquire(1):
            pass
        taken.append(share.used)
    assert taken == [2048, 1024, 512, 256, 128, 64, 32, 16]
    share.release(16)
    assert stock.used == 4096 - 32
