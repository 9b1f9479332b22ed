"""The methods use the parts that the server passes to `all_methods`."""

from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.api import Context, all_methods
from kvstore.api.erasure import MemberCalls
from kvstore.api.last_backup import LastBackup
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import entry, put


async def test_recorded_backup_reaches_the_servers_metric():
    replica = FakeReplica()
    last_backup = LastBackup(replica)
    method = next(
        each for each in all_methods(replica, last_backup=last_backup).values() if each.name == "BackupRecord"
    )
    await method.handler(method.request_class(cluster_id=replica.header_fields().cluster_id), Context())
    metric, _created = last_backup.collect()
    assert metric.samples


async def test_erasure_calls_the_members_over_the_servers_links():
    replica = FakeReplica()
    replica.apply(entry(put(b"key")))
    calls = Mock(MemberCalls, call=AsyncMock(side_effect=ConnectionError))
    method = next(each for each in all_methods(replica, erasure_calls=calls).values() if each.name == "Erase")
    with pytest.raises(ConnectionError):
        await method.handler(method.request_class(revision=2), Context(timeout_s=1))
