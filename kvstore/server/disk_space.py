"""A disk that fills: writes are refused long before a commit meets its end.

When less than a minimum is free, the node raises the NOSPACE alarm through the log. From then on every replica refuses
what grows, by what was replicated and never by its own disk; reads, deletes and compaction go on. When there is room
again, the alarm ends.

If a commit finds no room all the same, its transaction has rolled back and the log is as it was. A small reserve, a
file that was allocated before, is given up then, and the same write tried once. If that fails too, the process ends;
the next one waits until there is room before it touches anything, so that nobody restarts it in vain.
"""

import asyncio
import logging
import os
from pathlib import Path
from typing import Final

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmMember, AlarmRequest

from kvstore.api import ApiError
from kvstore.server.node import Node

__all__ = ["DiskSpaceMonitor"]

logger = logging.getLogger(__name__)

_RESERVE_BYTES: Final = 2 << 20
_START_BYTES: Final = 2 * _RESERVE_BYTES
_POLL_INTERVAL_S: Final = 1.0
_HYSTERESIS: Final = 1.5
"""How many times the minimum must be free before the alarm ends: it shall not come and go."""


class DiskSpaceMonitor:
    """Of the file system that has ``directory``."""

    def __init__(self, directory: Path, *, free_min_bytes: int) -> None:
        self._directory = directory
        self._free_min_bytes = free_min_bytes
        self._reserve = directory / "reserve"

    @property
    def free_bytes(self) -> int:
        status = os.statvfs(self._directory)
        return status.f_bavail * status.f_frsize

    async def wait_for_space(self) -> None:
        """Returns when a node can start here."""
        if self.free_bytes >= _START_BYTES or self.release_reserve():
            return
        logger.warning(
            "waits until there is room on the disk of %s: %d bytes are free", self._directory, self.free_bytes
        )
        while self.free_bytes < _START_BYTES:  # noqa: ASYNC110  disks send no events
            await asyncio.sleep(_POLL_INTERVAL_S)

    def release_reserve(self) -> bool:
        """Gives the reserve up. False where there is none."""
        try:
            self._reserve.unlink()
        except FileNotFoundError:
            return False
        logger.warning(
            "the disk of %s is full: %d bytes that were kept for this are free now", self._directory, _RESERVE_BYTES
        )
        return True

    async def run(self, node: Node, *, node_id: int, is_within_quota: bool) -> None:
        """Raises the alarm and ends it, as long as it is not cancelled.

        ``is_within_quota``: an alarm from before this start was not about the state's own size.
        """
        alarm = AlarmMember(memberID=node_id, alarm=NOSPACE)
        is_disk_alarm = is_within_quota
        while True:
            free_bytes, is_raised = self.free_bytes, alarm in node.store.alarms()
            is_disk_alarm = is_disk_alarm and is_raised  # the next one may be about the state's own size
            if free_bytes < self._free_min_bytes and not is_raised:
                logger.warning("only %d bytes are free: the cluster refuses what grows (NOSPACE)", free_bytes)
                is_disk_alarm = True
                await self._set_alarm(node, AlarmRequest.ACTIVATE, node_id)
            elif free_bytes > _HYSTERESIS * self._free_min_bytes:
                self._allocate_reserve()
                if is_raised and is_disk_alarm:
                    logger.info("%d bytes are free again: the alarm ends", free_bytes)
                    await self._set_alarm(node, AlarmRequest.DEACTIVATE, node_id)
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _set_alarm(self, node: Node, action: AlarmRequest.AlarmAction, node_id: int) -> None:
        """Or not: the next look tries again."""
        try:
            await node.write(Entry(alarm=AlarmRequest(action=action, memberID=node_id, alarm=NOSPACE)))
        except ApiError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # the write said what became of it in place of the cancellation
            logger.debug("could not change the alarm yet: %s", error)

    def _allocate_reserve(self) -> None:
        if self._reserve.exists():
            return
        try:
            fd = os.open(self._reserve, os.O_CREAT | os.O_WRONLY, 0o600)
            try:
                os.posix_fallocate(fd, 0, _RESERVE_BYTES)
            finally:
                os.close(fd)
        except OSError as error:
            self._reserve.unlink(missing_ok=True)
            logger.warning("cannot keep a reserve in %s: %s", self._directory, error.strerror)
