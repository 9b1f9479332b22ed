"""Reacts to low disk space: a running node reports an impairment, and a starting node waits for free space.

`DiskSpace`, from `kvstore.acceptor_log.space`, measures the free space and decides whether it is enough.
"""

import asyncio
import logging
from typing import Final

from prometheus_client import CollectorRegistry

from kvstore.acceptor_log.directory import holds_store
from kvstore.acceptor_log.space import DiskSpace
from kvstore.api.errors import STEPPED_ASIDE
from kvstore.replica.leadership.member_state import Impairment
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.monitoring.metrics import NodeState, NoNodeMetrics, ServerMetrics
from kvstore.server.node.node import Node
from kvstore.server.startup.ports import serving_probes_only
from kvstore.server.tls import NodeTls
from kvstore.system.platform import monotonic_clock
from kvstore.system.timing import StageTimers

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S: Final = 0.1
_DATA_IS_GONE: Final = "the data directory has lost its files; mount its volume again, as a restart would start empty"


async def report_low_space(space: DiskSpace, node: Node) -> None:
    """Keep the node's `LOW_DISK_SPACE` impairment up to date, until cancelled."""
    while True:
        node.set_impairment(Impairment.LOW_DISK_SPACE, space.check())
        await asyncio.sleep(_POLL_INTERVAL_S)


async def wait_for_space(space: DiskSpace, config: ServerConfig, tls: NodeTls) -> None:
    """Wait until the node has enough free disk space to open its databases.

    While waiting, open the client port only to serve metrics, and to show the reason in health probes and the console.
    """
    had_data = holds_store(config.data_dir)
    reason = space.reason_not_to_start(monotonic_clock())
    if reason is None:
        return
    logger.warning("stepped aside; waiting for free disk space", extra={"reason": reason, "path": config.data_dir})

    metrics = CollectorRegistry()
    metrics.register(ServerMetrics(config, StageTimers(), space))
    metrics.register(NoNodeMetrics(NodeState.STEPPED_ASIDE))
    async with serving_probes_only(config, tls, STEPPED_ASIDE + reason, metrics) as set_reason:
        while reason is not None:
            set_reason(STEPPED_ASIDE + reason)
            await asyncio.sleep(_POLL_INTERVAL_S)
            previous, reason = reason, space.reason_not_to_start(monotonic_clock())
            # The node has no open files yet, so an operator can unmount the volume, for example to resize it. The empty
            # mount point may then have enough free space, but the node must not start there without its data.
            if had_data and not holds_store(config.data_dir):
                reason = _DATA_IS_GONE
                if previous != reason:
                    logger.warning(reason, extra={"path": config.data_dir})
    logger.info("the disk has room again")
