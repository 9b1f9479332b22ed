"""The alarm of a disk that fills, beside that of a state which outgrows its quota: each ends its own."""

import asyncio
from pathlib import Path

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest

from kvstore.server import disk_space
from kvstore.server.disk_space import DiskSpaceMonitor
from tests.api.fake_replica import FakeReplica
from tests.waiting import until

FULL, ROOMY = 1 << 60, 0


@pytest.fixture(autouse=True)
def looks_all_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_space, "_POLL_INTERVAL_S", 0)


def test_an_alarm_about_the_states_size_is_left_to_people(tmp_path: Path) -> None:
    """Also after the disk was full itself, and has room again."""

    async def story() -> None:
        replica = FakeReplica()
        replica.apply(Entry(publish_member=PublishMember(node_id=1)))
        space = DiskSpaceMonitor(tmp_path, free_min_bytes=FULL)
        watching = asyncio.create_task(space.run(replica, node_id=1, is_within_quota=True))
        await until(replica.store.alarms)
        space._free_min_bytes = ROOMY
        await until(lambda: not replica.store.alarms())

        replica.apply(Entry(alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)))
        for _ in range(100):
            await asyncio.sleep(0)  # it has looked many times
        assert replica.store.alarms()
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)

    asyncio.run(story())
