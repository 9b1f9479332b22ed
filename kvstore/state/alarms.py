"""etcd's NOSPACE and CORRUPT alarms.

Alarms are replicated so that every replica rejects the same commands. NOSPACE blocks commands that add data, but allows
deletes and compaction. CORRUPT marks one member's database as corrupt, and blocks all writes once the unaffected voters
are no longer a majority. Neither alarm blocks reads.
"""

import sqlite3
from collections.abc import Iterable

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CORRUPT, NONE, NOSPACE, AlarmMember, AlarmRequest, RequestOp

from kvstore.state.database.tables import ALARMS
from kvstore.state.errors import CorruptCluster, MemberNotFound, NoSpace
from kvstore.state.members import Members
from kvstore.state.state_hash import StateHash

_IN_ORDER = "ORDER BY member_id, alarm"
_DELETE_ALARM = "DELETE FROM alarms WHERE member_id = ? AND alarm = ?"

_BLOCKED_BY_NOSPACE = ("put", "lease_grant")
_BLOCKED_BY_CORRUPT = (*_BLOCKED_BY_NOSPACE, "delete_range", "txn", "lease_revoke", "compaction")


class Alarms:
    """The active alarms: at most one of each type per member."""

    def __init__(self, connection: sqlite3.Connection, state_hash: StateHash, members: Members) -> None:
        self._connection = connection
        self._hash = state_hash  # a running hash of all changes, which is compared between replicas
        self._members = members
        self.active: list[tuple[int, int]] = list(ALARMS.read(connection, _IN_ORDER))  # (member id, alarm type)
        self.corrupt_alarm_activation_count = 0
        """Number of CORRUPT activations applied by this object, including repeated ones."""

    def all(self) -> list[AlarmMember]:
        """Return the active alarms, sorted by member and type."""
        return [AlarmMember(memberID=member_id, alarm=alarm) for member_id, alarm in self.active]  # type: ignore[arg-type]

    def check(self, entry: Entry) -> None:
        """Raise `CorruptCluster` or `NoSpace` if an alarm blocks the command."""
        command = entry.WhichOneof("command")
        kinds = [alarm for _, alarm in self.active]
        if CORRUPT in kinds and command in _BLOCKED_BY_CORRUPT:
            voters = self._members.voters()
            if 2 * sum((voter, CORRUPT) in self.active for voter in voters) >= len(voters):
                raise CorruptCluster
        if NOSPACE in kinds and (
            command in _BLOCKED_BY_NOSPACE
            or (command == "txn" and _contains_put((*entry.txn.success, *entry.txn.failure)))
        ):
            raise NoSpace

    def apply(self, request: AlarmRequest, *, allows_member_zero: bool = False) -> list[AlarmMember]:
        """Execute etcd's `Maintenance.Alarm`. Member 0 and type NONE are wildcards, except in an activation.

        Args:
            request: The action, member and alarm type.
            allows_member_zero: Whether NOSPACE may be activated with member id 0, meaning no member in particular.
                It is false for log entries from older releases, which rejected such a request.

        Returns:
            The alarms that were activated, deactivated or listed.

        Raises:
            MemberNotFound: If the request activates an alarm for an unknown member.
        """
        matching = [
            (member_id, alarm)
            for member_id, alarm in self.active
            if request.memberID in (0, member_id) and request.alarm in (NONE, alarm)
        ]
        match request.action:
            case AlarmRequest.ACTIVATE if request.alarm in (NOSPACE, CORRUPT):
                alarm_key = (request.memberID, request.alarm)
                needs_member = not (allows_member_zero and alarm_key == (0, NOSPACE))
                if needs_member and request.memberID not in {member.node_id for member in self._members.all()}:
                    raise MemberNotFound
                self.corrupt_alarm_activation_count += request.alarm == CORRUPT
                matching = [alarm_key]
                if alarm_key not in self.active:
                    ALARMS.write(self._connection, matching)
                    self._hash.add_event("alarm raised", *alarm_key)
            case AlarmRequest.DEACTIVATE:
                self._connection.executemany(_DELETE_ALARM, matching)
                for member_id, alarm in matching:
                    self._hash.add_event("alarm ended", member_id, alarm)
        self.active = list(ALARMS.read(self._connection, _IN_ORDER))
        return [AlarmMember(memberID=member_id, alarm=alarm) for member_id, alarm in matching]  # type: ignore[arg-type]


def _contains_put(operations: Iterable[RequestOp]) -> bool:
    return any(
        operation.HasField("request_put")
        or (
            operation.HasField("request_txn")
            and _contains_put((*operation.request_txn.success, *operation.request_txn.failure))
        )
        for operation in operations
    )
