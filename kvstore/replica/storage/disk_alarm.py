"""Raises the NOSPACE alarm when disks are nearly full, to keep the remaining space for deletes and compaction.

Each voter reports in its heartbeat replies whether it has enough free disk space. The leader proposes a `DiskAlarm`
entry that lists the voters that do not. An entry with an empty list clears the alarm. `Maintainer` runs the check
periodically.
"""

from collections.abc import Callable
from math import inf

from kvproto.command_pb2 import DiskAlarm, Entry

from kvstore.paxos.core import Paxos
from kvstore.paxos.types import node_id_of
from kvstore.replica.leadership.health import live_verdicts
from kvstore.state.reader import StoreReader


class DiskAlarmProposer:
    """Raises and clears the NOSPACE alarm for full disks.

    The alarm is raised if the live voters that have enough free disk space are too few for a quorum. It is cleared once
    they are a quorum again.

    `submit` queues an entry for the log. The entry may be lost, so it is repeated until the store shows its effect.
    """

    def __init__(self, paxos: Paxos, store: StoreReader, *, submit: Callable[[Entry], object]) -> None:
        self._paxos = paxos
        self._store = store
        self._submit = submit
        self._submitted: list[int] = []  # the member ids in the latest submitted entry
        self._resubmit_at = -inf  # when the same ids may be submitted again

    def run(self, now: float) -> None:
        """As leader, bring the alarm up to date."""
        if (progress := self._paxos.progress()) is None:
            return
        configuration = self._paxos.configurations()[0].configuration
        verdicts = live_verdicts(progress, now)
        live_voters = [voter for voter in configuration.voters if not progress.is_silent(voter, now)]
        out_of_disk = [voter for voter in live_voters if voter in verdicts and not verdicts[voter].has_room]

        # A new leader has not heard from all voters yet, so it does not know every voter's disk space. It clears the
        # alarm only if a quorum has reported enough space. It raises the alarm only if there would be no such quorum
        # even if all the unknown voters had enough space.
        with_room = [voter for voter in live_voters if voter not in out_of_disk]
        known_with_room = [voter for voter in with_room if voter in progress.reports]
        if len(known_with_room) >= configuration.quorum_size:
            member_ids: list[int] = []
        elif out_of_disk and len(with_room) < configuration.quorum_size:
            member_ids = sorted(map(node_id_of, out_of_disk))
        else:
            return
        self._submit_if_needed(member_ids, now)

    def _submit_if_needed(self, member_ids: list[int], now: float) -> None:
        """Submit a `DiskAlarm` with `member_ids`, unless the store has this list or it was submitted recently."""
        if member_ids == self._store.alarms.members_out_of_disk:
            return
        if member_ids != self._submitted or now >= self._resubmit_at:
            self._submitted = member_ids
            self._resubmit_at = now + self._paxos.config.election_timeout_s
            self._submit(Entry(disk_alarm=DiskAlarm(member_ids=member_ids)))
