"""Calls and streams with `hasleader` metadata during an election."""

import asyncio

import pytest
from kvproto.etcd.rpc_pb2 import WatchCreateRequest

from kvstore.api import Context, NoLeader, base
from kvstore.api.concurrency import _watch_events
from kvstore.api.kv import KvService
from kvstore.api.watch import WatchService
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import put
from tests.waiting import start_task

HAS_LEADER = (("hasleader", "true"),)


def test_calls_and_streams_outlast_an_election(monkeypatch):
    monkeypatch.setattr(base, "NO_LEADER_DELAY_S", 0)  # the shorter delay of sessions must not apply

    async def scenario() -> None:
        replica, context = FakeReplica(), Context(metadata=HAS_LEADER)
        watches, wanted = WatchService(replica), [WatchCreateRequest(key=b"a", start_revision=1)]
        streams = [_watch_events(watches, wanted, context) for _ in range(2)]
        old_watch = await start_task(anext(streams[0]))
        replica.has_leader, replica.election_grace_s = False, 600
        replica.notify_leadership()
        new_watch = await start_task(anext(streams[1]))
        call = await start_task(KvService(replica).put(put(b"a"), context))
        done, _ = await asyncio.wait((old_watch, new_watch, call), timeout=0.02)
        assert not done

        replica.has_leader = True
        replica.notify_leadership()

        assert (await call).header.revision == 2
        assert (await old_watch).events == (await new_watch).events
        for stream in streams:
            await stream.aclose()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("grace_s", "context"),
    [
        (0.01, Context(metadata=HAS_LEADER)),
        (600, Context(0.02, HAS_LEADER)),
        (600, Context(metadata=(*HAS_LEADER, ("kvstore-fail-fast", "true")))),
    ],
    ids=["grace period", "deadline", "fail fast"],
)
def test_wait_for_a_leader_is_bounded(grace_s, context):
    replica = FakeReplica()
    replica.has_leader, replica.election_grace_s = False, grace_s
    with pytest.raises(NoLeader):
        asyncio.run(asyncio.wait_for(KvService(replica).put(put(b"a"), context), 60))
    assert (replica.proposed, replica.watchers) == ([], [])
