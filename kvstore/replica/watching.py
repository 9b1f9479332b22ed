"""Tells the followers that have watches of each decision at once.

A follower normally learns of a decision `announce_delay_s` late, unless one of its own clients made the write. That
saves messages, but would delay the follower's watch events. So each member reports in its `MemberState` whether anyone
watches there, and the leader treats a follower with watches as if its clients had made every write.

Only latency depends on this. A member of a release that lacks the field reports no watches, and ignores such reports.
"""

from kvstore.paxos.core import Paxos
from kvstore.paxos.messages import HeartbeatReply
from kvstore.paxos.types import AcceptorId
from kvstore.replica.leadership.member_state import MemberState, publish


class Watching:
    """Reports whether this node has watches and, on the leader, keeps `Paxos.awaiting_followers` up to date."""

    def __init__(self, paxos: Paxos) -> None:
        self._paxos = paxos
        self._has_watches = False

    def report(self, *, has_watches: bool) -> None:
        """Say whether anyone watches on this node. The leader learns it from the next heartbeat reply."""
        if has_watches != self._has_watches:
            self._has_watches = has_watches
            publish(self._paxos, has_watches=has_watches)

    def on_heartbeat_reply(self, sender: AcceptorId, reply: HeartbeatReply) -> None:
        """Note a reply that Paxos has handled."""
        if MemberState.decode(reply.context).has_watches != (sender in self._paxos.awaiting_followers):
            self.refresh()

    def refresh(self) -> None:
        """Find the live followers that have watches. Call this regularly, because a dead follower sends no reply."""
        progress = self._paxos.progress()
        if progress is None:
            self._paxos.awaiting_followers = ()
            return
        self._paxos.awaiting_followers = tuple(
            member
            for member, report in progress.reports.items()
            if member != progress.leader and member in progress.alive and MemberState.decode(report.context).has_watches
        )
