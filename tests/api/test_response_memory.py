"""Many large responses at once stay within a node's memory."""

import asyncio
import weakref

from kvproto.session_pb2 import Read

from kvstore.api import Context, base, session
from kvstore.api import session as session_outbox
from kvstore.api.kv import KvService
from kvstore.state import ranges
from kvstore.state.work import BYTES_PER_UNIT
from tests.api.conversations import run, session_client
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import get, put, txn

MB = 1_000_000


async def filled(megabytes: int) -> FakeReplica:
    replica = FakeReplica()
    for n in range(megabytes):
        await KvService(replica).put(put(b"k%d" % n, bytes(MB)), Context())
    return replica


def test_concurrent_large_ranges_take_turns(monkeypatch):
    scans, held = weakref.WeakSet(), []
    step = ranges.RangeScan.step

    def measured_step(scan):
        scans.add(scan)
        held.append(sum(one.memory_bytes for one in scans))
        return step(scan)

    monkeypatch.setattr(ranges.RangeScan, "step", measured_step)
    monkeypatch.setattr(base, "_SHARED_READ_UNITS", 4 * MB // BYTES_PER_UNIT)

    async def story() -> None:
        kv = KvService(await filled(10))

        async def count() -> int:
            return len((await kv.range(get(b"k", b"l"), Context())).kvs)

        assert await asyncio.gather(*(count() for _ in range(12))) == [10] * 12

    run(story)
    assert max(held) < 27 * MB


def test_queued_stream_reads_are_all_answered(monkeypatch):
    monkeypatch.setattr(base, "_SHARED_READ_UNITS", MB // BYTES_PER_UNIT)

    async def story() -> None:
        async with session_client(await filled(9)) as talk:
            await talk.open()
            for number in range(6):
                talk.send(reads=(Read(number=number, range=get(b"k", b"l")),))
            counts = []
            while len(counts) < 6:
                counts += [len(answer.range.kvs) for answer in (await talk.receive()).reads]
            assert counts == [9] * 6

    run(story)


def test_stream_drops_large_write_responses_that_pile_up(monkeypatch):
    for module in (session, session_outbox):
        monkeypatch.setattr(module, "WRITE_BYTES_MAX", 2 * MB)

    async def story() -> None:
        async with session_client(await filled(1)) as talk:
            await talk.open()
            talk.send(*(talk.write(n, txn=txn(success=[put(b"a"), get(b"k0")])) for n in range(1, 5)))
            assert [answer.error.outcome_unknown for answer in (await talk.receive()).writes] == [
                False,
                False,
                True,
                True,
            ]
            talk.send(talk.write(5, txn=txn(success=[put(b"a"), get(b"k0")])))
            assert (await talk.receive_write()).txn.succeeded

    run(story)
