"""What the nodes of the cluster made known about themselves: names and addresses, by node id.

Alarms: what members found wrong, and what the whole cluster refuses until they end.

Being replicated, they make every replica refuse the same commands. NOSPACE refuses what makes the state grow; whoever
wants room deletes and compacts. CORRUPT says that a member's state is wrong: the others go on, as long as they are a
majority. Where no majority is left whose states are right, every change is refused. Reads are always answered.
"""

import json
import sqlite3
from collections.abc import Iterable

from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import CORRUPT, NONE, NOSPACE, AlarmMember, AlarmRequest, RequestOp

from kvstore.state.checksums import ALARMS, MEMBERS
from kvstore.state.errors import CorruptCluster, MemberNotFound, NoSpace
from kvstore.state.results import MemberPublished
from kvstore.state.state_hash import StateHash

__all__ = ["Alarms", "Members"]


class Members:
    """A thin face of the members table; publishing is rare."""

    def __init__(self, connection: sqlite3.Connection, state_hash: StateHash) -> None:
        self._connection = connection
        self._hash = state_hash

    def all(self) -> list[PublishMember]:
        return [
            PublishMember(
                node_id=node_id, name=name, client_urls=json.loads(client_urls), peer_urls=json.loads(peer_urls)
            )
            for node_id, name, client_urls, peer_urls in MEMBERS.read(self._connection, "ORDER BY node_id")
        ]

    def publish(self, member: PublishMember) -> MemberPublished:
        """The newest word of a node about itself replaces the one before."""
        row = (
            member.node_id,
            member.name,
            json.dumps(list(member.client_urls)),
            json.dumps(list(member.peer_urls)),
        )
        MEMBERS.write(self._connection, [row])
        self._hash.add_event("member", *row)
        return MemberPublished(member.node_id)


_IN_ORDER = "ORDER BY member_id, alarm"
_DELETE_ALARM = "DELETE FROM alarms WHERE member_id = ? AND alarm = ?"

_BLOCKED_BY_NOSPACE = ("put", "lease_grant")
_BLOCKED_BY_CORRUPT = (*_BLOCKED_BY_NOSPACE, "delete_range", "txn", "lease_revoke", "compaction")


class Alarms:
    """Few: one of each kind per member (L13)."""

    def __init__(self, connection: sqlite3.Connection, state_hash: StateHash, members: Members) -> None:
        self._connection = connection
        self._hash = state_hash
        self._members = members
        self._active: list[tuple[int, int]] = list(ALARMS.read(connection, _IN_ORDER))
        self.corrupt_activations = 0
        """How often CORRUPT was raised, again or for the first time, since this object was made."""

    def __bool__(self) -> bool:
        return bool(self._active)

    def all(self) -> list[AlarmMember]:
        """By member, then by kind."""
        return [AlarmMember(memberID=member_id, alarm=alarm) for member_id, alarm in self._active]  # type: ignore[arg-type]

    def check(self, entry: Entry) -> None:
        """Raises CorruptCluster or NoSpace where an alarm forbids the command."""
        command = entry.WhichOneof("command")
        kinds = [alarm for _, alarm in self._active]
        corrupt = kinds.count(CORRUPT)
        if corrupt and command in _BLOCKED_BY_CORRUPT and 2 * corrupt >= len(self._members.all()):
            raise CorruptCluster
        if NOSPACE in kinds and (
            command in _BLOCKED_BY_NOSPACE
            or (command == "txn" and _contains_put((*entry.txn.success, *entry.txn.failure)))
        ):
            raise NoSpace

    def apply(self, request: AlarmRequest) -> list[AlarmMember]:
        """Those that the request raised, ended or asked for. Neither member 0 nor NONE leaves any out.

        Only members can raise one, or have any: raises MemberNotFound.
        """
        matching = [
            (member_id, alarm)
            for member_id, alarm in self._active
            if request.memberID in (0, member_id) and request.alarm in (NONE, alarm)
        ]
        match request.action:
            case AlarmRequest.ACTIVATE if request.alarm in (NOSPACE, CORRUPT):
                if request.memberID not in {member.node_id for member in self._members.all()}:
                    raise MemberNotFound
                self.corrupt_activations += request.alarm == CORRUPT
                if not matching:
                    matching = [(request.memberID, request.alarm)]
                    ALARMS.write(self._connection, matching)
                    self._hash.add_event("alarm raised", *matching[0])
            case AlarmRequest.DEACTIVATE:
                self._connection.executemany(_DELETE_ALARM, matching)
                for member_id, alarm in matching:
                    self._hash.add_event("alarm ended", member_id, alarm)
        self._active = list(ALARMS.read(self._connection, _IN_ORDER))
        return [AlarmMember(memberID=member_id, alarm=alarm) for member_id, alarm in matching]  # type: ignore[arg-type]


def _contains_put(operations: Iterable[RequestOp]) -> bool:
    """Whether any branch of a transaction could put something."""
    return any(
        operation.HasField("request_put")
        or (
            operation.HasField("request_txn")
            and _contains_put((*operation.request_txn.success, *operation.request_txn.failure))
        )
        for operation in operations
    )
