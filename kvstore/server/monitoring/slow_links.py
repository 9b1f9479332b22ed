"""A background task that warns the operator when the leader is slow to reach a quorum.

Slow links do not make the leader hand over its leadership, for two reasons. The leader cannot tell whether the cause is
its own links, the whole network or overload. And an election would have to send every value that is in flight over the
same slow links.
"""

import asyncio
import logging

from kvstore.paxos.configurations import is_quorum
from kvstore.replica.replica import Replica
from kvstore.system.platform import monotonic_clock

logger = logging.getLogger(__name__)


async def warn_of_slow_links(replica: Replica, election_timeout_s: float) -> None:
    """Warn if this node leads and a quorum is alive, but that quorum takes longer than an election timeout to reply.

    Runs until cancelled, and warns at most once per ballot.
    """
    warned_ballot = None
    while True:
        await asyncio.sleep(election_timeout_s)
        progress = replica.progress()
        window_start = monotonic_clock() - election_timeout_s
        if progress is None or progress.leader_since >= window_start:
            continue  # this node does not lead, or has not yet led for a whole timeout

        configuration = replica.configurations()[0].configuration
        prompt_members = progress.replied_since(window_start)
        is_slow = is_quorum(configuration, progress.alive) and not is_quorum(configuration, prompt_members)
        if is_slow and warned_ballot != replica.promised:
            warned_ballot = replica.promised
            logger.warning(
                "the network is slow: a quorum takes longer than the election timeout to answer this leader; if "
                "another voter has better links, run `kv-client move-leader`, or else raise --election-timeout-ms",
                extra={"timeout_s": election_timeout_s},
            )
