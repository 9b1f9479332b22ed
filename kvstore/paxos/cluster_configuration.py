"""The configuration that kvstore's server uses: the list of members, plus their addresses and other details.

The Paxos algorithm never imports this module. The algorithm knows only the base class `Configuration`, and carries
instances of any subclass through the log unchanged. `ClusterConfiguration` is in this package because the acceptor log,
the replica and the peer transport all need it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Self

from kvstore.paxos.types import AcceptorId, Configuration


@dataclass(frozen=True, slots=True)
class ClusterConfiguration(Configuration):
    """The members of a kvstore cluster. `kvstore.replica.membership.changes` builds a new instance for each change.

    Attributes:
        addresses: Peer address (`host:port`) of each member.
        storage_ids: For each member that has started, the id generated when its log was created.
        promoting: Learners that become voters once they have caught up.
        leaving: Learners that were voters and are being removed.
        removed: For each node that has been removed and not added again, the last acceptor id that it had.
        version: The cluster version: the version of the commands and formats in use, which every member supports.
        change_ids: Request ids of the most recent configuration changes, oldest first. The id is empty for a change
            that the leader made by itself, such as an automatic promotion.
    """

    addresses: Mapping[AcceptorId, str] = field(default_factory=dict)
    storage_ids: Mapping[AcceptorId, bytes] = field(default_factory=dict)
    promoting: tuple[AcceptorId, ...] = ()
    leaving: tuple[AcceptorId, ...] = ()
    removed: tuple[AcceptorId, ...] = ()
    version: int = 0
    change_ids: tuple[str, ...] = ()

    @classmethod
    def of(cls, configuration: Configuration) -> Self:
        """Narrow the type of a configuration returned by `Paxos`. The server only ever proposes this subclass."""
        assert isinstance(configuration, cls), f"{configuration} lacks the fields of a cluster"
        return configuration

    def member_at_address(self, address: str) -> AcceptorId | None:
        """Return the member with this peer address, if any."""
        return next((member for member in self.members if self.addresses.get(member) == address), None)
