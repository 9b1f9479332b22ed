"""Disk space monitoring: reject writes well before the disk is full.

When free space falls below a minimum, the node replicates a NOSPACE alarm. While the alarm is active, every replica
rejects writes that add data, regardless of its own disk. Reads, deletes and compaction continue.

If a write to the Paxos log still hits a full disk, the SQLite transaction rolls back; the node deletes a preallocated
reserve file and retries once. If that fails too, the process exits. The next start waits for free space, which avoids a
crash loop.
"""

import asyncio
import logging
import os
from pathlib import Path
from typing import Final

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmMember, AlarmRequest

from kvstore import platform
from kvstore.api import ApiError
from kvstore.server.node import Node
from kvstore.state.auth import INTERNAL_CREDENTIAL

logger = logging.getLogger(__name__)

_RESERVE_BYTES: Final = 2 << 20
_STARTUP_FREE_BYTES: Final = 2 * _RESERVE_BYTES
_POLL_INTERVAL_S: Final = 1.0
_HYSTERESIS: Final = 1.5  # the alarm clears at this multiple of the minimum, so that it does not flap


class DiskSpaceMonitor:
    """Keeps the NOSPACE alarm active while the file system of `directory` has less than `free_min_bytes` free."""

    def __init__(self, directory: Path, *, free_min_bytes: int) -> None:
        self._directory = directory
        self._free_min_bytes = free_min_bytes
        self._reserve = directory / "reserve"

    @property
    def free_bytes(self) -> int:
        """Bytes available to an unprivileged process."""
        status = os.statvfs(self._directory)
        return status.f_bavail * status.f_frsize

    async def wait_for_space(self) -> None:
        """Wait until there is enough free space to start a node."""
        if self.free_bytes >= _STARTUP_FREE_BYTES or self.release_reserve():
            return
        logger.warning("waiting for free disk space", extra={"path": self._directory, "free_bytes": self.free_bytes})
        while self.free_bytes < _STARTUP_FREE_BYTES:  # noqa: ASYNC110  there is no event to wait for
            await asyncio.sleep(_POLL_INTERVAL_S)

    def release_reserve(self) -> bool:
        """Delete the reserve file, and return whether it existed."""
        try:
            self._reserve.unlink()
        except FileNotFoundError:
            return False
        logger.warning("disk full; deleted the reserve file", extra={"path": self._reserve, "bytes": _RESERVE_BYTES})
        return True

    async def run(self, node: Node, *, node_id: int, database_starts_within_quota: bool) -> None:
        """Raise and clear the alarm until cancelled. An alarm caused by a size quota is logged, but not cleared.

        Args:
            node: The running node.
            node_id: Member id for the alarm.
            database_starts_within_quota: Whether the database and the in-memory key index are within their size
                quotas at start-up. If so, an alarm that is already active is attributed to low disk space.
        """
        alarm = AlarmMember(memberID=node_id, alarm=NOSPACE)
        is_disk_alarm, was_raised = database_starts_within_quota, False
        while True:
            free_bytes, is_raised = self.free_bytes, alarm in node.store.alarms()
            is_disk_alarm = is_disk_alarm and is_raised  # the next alarm may be due to the quota
            if is_raised and not (was_raised or is_disk_alarm):
                logger.warning(
                    "NOSPACE alarm is active; check --quota-backend-bytes and --quota-index-bytes",
                    extra={
                        "database_bytes": node.store.size_in_use_bytes(),
                        "index_bytes": node.store.key_index.memory_bytes,
                    },
                )
            was_raised = is_raised
            if free_bytes < self._free_min_bytes and not is_raised:
                logger.warning("low disk space; raising the NOSPACE alarm", extra={"free_bytes": free_bytes})
                is_disk_alarm = True
                await self._update_alarm(node, AlarmRequest.ACTIVATE, node_id)
            elif free_bytes > _HYSTERESIS * self._free_min_bytes:
                self._allocate_reserve()
                if is_raised and is_disk_alarm:
                    logger.info("disk space recovered; clearing the NOSPACE alarm", extra={"free_bytes": free_bytes})
                    await self._update_alarm(node, AlarmRequest.DEACTIVATE, node_id)
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _update_alarm(self, node: Node, action: AlarmRequest.AlarmAction, node_id: int) -> None:
        try:
            await node.write(
                Entry(
                    credential=INTERNAL_CREDENTIAL, alarm=AlarmRequest(action=action, memberID=node_id, alarm=NOSPACE)
                )
            )
        except ApiError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise  # a write that is cancelled before it was proposed raises ApiError, not CancelledError
            logger.debug("alarm update failed; will retry", extra={"reason": error})

    def _allocate_reserve(self) -> None:
        if self._reserve.exists():
            return
        try:
            fd = os.open(self._reserve, os.O_CREAT | os.O_WRONLY, 0o600)
            try:
                platform.allocate(fd, _RESERVE_BYTES)
            finally:
                os.close(fd)
        except OSError as error:
            self._reserve.unlink(missing_ok=True)
            logger.warning("cannot allocate the reserve file", extra={"path": self._reserve, "reason": error.strerror})
