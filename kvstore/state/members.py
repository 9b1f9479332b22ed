"""The replicated member list: the names and URLs that members have published, and which of them vote."""

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvproto.command_pb2 import PublishMember

from kvstore.state.database.connection import Database
from kvstore.state.database.tables import MEMBERS, META, read_meta_value
from kvstore.state.results import MemberPublished
from kvstore.state.slots.state_hash import StateHash

MEMBER_SET_ROW = "member_set"
"""Name of the `meta` row that holds the `MemberSet`. It is absent until the membership first changes."""


class MemberSet(NamedTuple):
    """The newest applied membership.

    Attributes:
        voters: The node ids of the voters.
        generations: The generation of each member, by node id. It is 0 for an initial member, and changes when a node
            with a new disk takes over the member's node id.
    """

    voters: Sequence[int]
    generations: Mapping[int, int]


class Members:
    """A read-only view of the names and URLs that members have published."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._connection = database.connection

    def all(self) -> list[PublishMember]:
        """Return the members, sorted by node id."""
        with self._database.translated_errors():
            return [
                PublishMember(
                    node_id=node_id, name=name, client_urls=json.loads(client_urls), peer_urls=json.loads(peer_urls)
                )
                for node_id, name, client_urls, peer_urls in MEMBERS.read(self._connection, "ORDER BY node_id")
            ]


class MemberTable(Members):
    """Updates the member list as decided slots are applied."""

    def __init__(self, database: Database, state_hash: StateHash) -> None:
        super().__init__(database)
        self._hash = state_hash

    def publish(self, member: PublishMember) -> MemberPublished:
        """Insert or replace a member's name and URLs. Do nothing if the node has been removed from the cluster."""
        member_set = self._member_set()
        if member_set is not None and member.node_id not in member_set.generations:
            return MemberPublished(member.node_id)
        client_urls = json.dumps(list(member.client_urls))
        peer_urls = json.dumps(list(member.peer_urls))
        row = (member.node_id, member.name, client_urls, peer_urls)
        MEMBERS.write(self._connection, [row])
        self._hash.add_event("member", *row)
        return MemberPublished(member.node_id)

    def voters(self) -> Sequence[int]:
        """Return the node ids of the voters. Until the membership first changes, every published member votes."""
        member_set = self._member_set()
        return [member.node_id for member in self.all()] if member_set is None else member_set.voters

    def reconfigure(self, members: MemberSet) -> list[int]:
        """Store a new membership, and delete the published names and URLs of the members that it removes or replaces.

        Returns:
            The node ids of those members. A member that never published its name and URLs is not included.
        """
        previous = self._member_set()
        old_generations = {} if previous is None else previous.generations
        published_ids = [member.node_id for member in self.all()]
        # A removed member has no generation any more, and a replaced member has a new generation.
        departed_ids = [
            node_id for node_id in published_ids if members.generations.get(node_id) != old_generations.get(node_id, 0)
        ]
        self._connection.executemany("DELETE FROM members WHERE node_id = ?", [(node_id,) for node_id in departed_ids])

        encoded = json.dumps([members.voters, sorted(members.generations.items())])
        META.write(self._connection, [(MEMBER_SET_ROW, encoded)])
        return departed_ids

    def _member_set(self) -> MemberSet | None:
        """Return the stored membership, or None if the membership has never changed."""
        stored = read_meta_value(self._connection, MEMBER_SET_ROW)
        if not stored:
            return None
        voters, generations = json.loads(stored)
        return MemberSet(voters, dict(generations))
