"""Logs changes for which the replica yields no step, such as the NOSPACE alarm and a promotion to voter."""

import logging
from collections.abc import Callable

from kvproto.etcd.rpc_pb2 import NOSPACE

from kvstore.api.backend import NodeStatus
from kvstore.replica.replica import Replica

logger = logging.getLogger(__name__)


class Notices:
    """Checks the replica for changes that an operator should know about, and logs them.

    The node loop calls its methods repeatedly. It therefore remembers what it has seen, so that no change is logged
    twice.
    """

    def __init__(self, replica: Replica, status: Callable[[], NodeStatus]) -> None:
        self._replica = replica
        self._store = replica.store
        self._status = status
        self._has_nospace_alarm = False
        self._has_compacted_early = False
        self._last_reset_ms: tuple[int, int] | None = None
        self._awaits_promotion = status().is_learner

    def report_nospace_alarm(self) -> None:
        """Log when the NOSPACE alarm begins or ends."""
        had_alarm = self._has_nospace_alarm
        self._has_nospace_alarm = any(raised.alarm == NOSPACE for raised in self._store.alarms.all())
        if self._has_nospace_alarm == had_alarm:
            return
        if had_alarm:
            logger.info("the NOSPACE alarm has ended")
        elif members := self._store.alarms.members_out_of_disk:
            logger.warning("NOSPACE alarm is active; no quorum has enough disk space", extra={"members": members})
        else:
            sizes = {"database_bytes": self._store.size_bytes(), "index_bytes": self._store.key_index.memory_bytes}
            logger.warning("NOSPACE alarm is active; check --quota-backend-bytes and --quota-index-bytes", extra=sizes)

    def report_one_time_events(self) -> None:
        """Log three kinds of event.

        - The cluster's time is set back. This is logged each time.
        - History is compacted early, to stay below a quota. This is logged only the first time.
        - This node is promoted to voter.
        """
        reset_ms = self._store.stamps.last_reset_ms
        if reset_ms is not None and reset_ms != self._last_reset_ms:
            self._last_reset_ms = before_ms, after_ms = reset_ms
            logger.warning(
                "the cluster's time was set back; check the nodes' clocks, and use revisions instead of times to read "
                "or restore the history around this point",
                extra={"set_back_s": (before_ms - after_ms) // 1000, "revision": self._store.revision},
            )
        if self._replica.compactor.early_count and not self._has_compacted_early:
            self._has_compacted_early = True
            logger.warning("compacting history early to stay below a quota; raise the quota to keep more")
        if self._awaits_promotion and not self._status().is_learner:
            self._awaits_promotion = False
            logger.info("promoted to voter")
