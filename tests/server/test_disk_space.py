"""The disk space monitor clears its own NOSPACE alarm, but not one caused by the backend quota."""

import asyncio
from pathlib import Path

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest

from kvstore.server import disk_space
from kvstore.server.disk_space import DiskSpaceMonitor
from tests.api.fake_replica import FakeReplica
from tests.waiting import until


async def test_disk_alarm_is_cleared_and_quota_alarm_is_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk_space, "_POLL_INTERVAL_S", 0)

    replica = FakeReplica()
    replica.apply(Entry(publish_member=PublishMember(node_id=1)))
    monitor = DiskSpaceMonitor(tmp_path, free_min_bytes=1 << 60)
    task = asyncio.create_task(monitor.run(replica, node_id=1, database_starts_within_quota=True))
    await until(replica.store.alarms)
    monitor._free_min_bytes = 0
    await until(lambda: not replica.store.alarms())

    # Raise the alarm without the monitor, as exceeding the backend quota does.
    replica.apply(Entry(alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)))
    for _ in range(100):
        await asyncio.sleep(0)  # lets the monitor poll
    assert replica.store.alarms()
    assert caplog.text.count("--quota-backend-bytes") == 1
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
