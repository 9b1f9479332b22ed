"""Takes a node whose state is corrupt out of service, and then restarts the process.

The data directory is marked first, so that the next start rebuilds the state. If the damage may be only a failed read,
the next start checks the state first. `kvstore.replica.quarantine` defines what the replica does until the restart.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Final

from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmMember

from kvstore.acceptor_log.errors import DirectoryUnusable
from kvstore.recovery.markers import mark_state_corrupt
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.node.node import Node
from kvstore.server.node.serving import Serving
from kvstore.server.supervisor import Supervisor

logger = logging.getLogger(__name__)

_QUARANTINE_TIMEOUT_S: Final = 5.0  # the longest wait for the CORRUPT alarm and the handover of leadership
# How long to delay the restart if the state is corrupt again while this node's previous CORRUPT alarm is still active.
_REBUILD_BACKOFF_S: Final = 60.0


async def restart_when_quarantined(node: Node, serving: Serving, config: ServerConfig, supervisor: Supervisor) -> None:
    """Wait until any part of the node reports a corrupt state, and then fail the node, which restarts the process.

    The acceptor log is still intact, so the node can keep voting for a while. Before it fails, it waits until its
    CORRUPT alarm has been decided and it has handed over any leadership, but at most for `_QUARANTINE_TIMEOUT_S`. If
    the node's previous CORRUPT alarm is still active, it then also waits for `_REBUILD_BACKOFF_S`.
    """
    corruption = await asyncio.shield(supervisor.corruption)
    state_db = config.data_dir / "state.db"
    # If state.db is gone, someone may have emptied the directory on purpose, to start afresh. Do not write the
    # corruption marker in that case. The next start would take the marker as a sign of lost data, and would refuse to
    # create a new store in the directory.
    if not state_db.exists():
        supervisor.fail(DirectoryUnusable(state_db, reason="it has been deleted or moved"))
        return
    logger.error("quarantined: no longer serving clients or snapshots", extra={"reason": corruption})
    mark_state_corrupt(config.data_dir, may_be_read_error=corruption.may_be_read_error)
    was_corrupt_before = AlarmMember(memberID=config.node_id, alarm=CORRUPT) in node.store.alarms.all()
    serving.update()

    with suppress(TimeoutError):  # there may be no quorum
        async with asyncio.timeout(_QUARANTINE_TIMEOUT_S):
            await node.corrupt_alarm_decided.wait()
            await node.wait_for_handover()

    if was_corrupt_before:
        logger.error("state.db is corrupt again; delaying the restart", extra={"delay_s": _REBUILD_BACKOFF_S})
        await asyncio.sleep(_REBUILD_BACKOFF_S)
    supervisor.fail(corruption)
