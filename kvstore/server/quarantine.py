"""What a node does whose state must not be used any more, until its process begins anew.

Its clients go elsewhere at once. Its log is sound, so it votes on (``kvstore.replica.replica``), until another node
leads
and all know by the alarm CORRUPT why this one goes away; where no quorum can be told, for a while.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Final

from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmMember

from kvstore.bootstrap import mark_state_corrupt
from kvstore.frontend import Frontend
from kvstore.server.config import ServerConfig
from kvstore.server.node import Node
from kvstore.snapshot.cache import SnapshotCache
from kvstore.state.errors import StateCorrupt

__all__ = ["withdraw_when_quarantined"]

logger = logging.getLogger(__name__)

_PATIENCE_S: Final = 5.0
_AGAIN_S: Final = 60.0


async def withdraw_when_quarantined(
    config: ServerConfig, node: Node, front: Frontend, snapshots: SnapshotCache
) -> StateCorrupt:
    """Wait until `node` is quarantined, then disconnect its clients, end snapshot transfers and give up leadership.

    Returns:
        The reason for the quarantine, once the process should restart to rebuild its state.
    """
    corruption = await node.wait_quarantined()
    logger.error("quarantined: no longer serving clients or snapshots", extra={"reason": corruption})
    mark_state_corrupt(config.data_dir)
    is_repeated = AlarmMember(memberID=config.node_id, alarm=CORRUPT) in node.store.alarms()
    snapshots.clear()
    await front.stop(grace_s=0)
    with suppress(TimeoutError):
        async with asyncio.timeout(_PATIENCE_S):
            await node.wait_corrupt_alarm()
            await node.transfer_leadership()
    if is_repeated:
        logger.error("state.db is corrupt again after a rebuild; delaying the restart", extra={"delay_s": _AGAIN_S})
        await asyncio.sleep(_AGAIN_S)
    return corruption
