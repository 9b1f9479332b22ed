"""Tells the operator when the leader is slow to reach a quorum.

The leader does not hand over for this. It cannot tell whether its own links, the whole network or overload are to
blame, and an election would have to cross the same links, with every value that is in flight.
"""

import asyncio
import logging

from kvstore.paxos.configurations import is_quorum
from kvstore.replica.replica import Replica
from kvstore.system.platform import monotonic_clock

logger = logging.getLogger(__name__)


async def warn_of_slow_links(replica: Replica, election_timeout_s: float) -> None:
    """Warn once per ballot if this node leads and a quorum's replies take over an election timeout, until cancelled."""
    warned_in = None
    while True:
        await asyncio.sleep(election_timeout_s)
        progress = replica.progress()
        since = monotonic_clock() - election_timeout_s
        if progress is None or progress.leader_since >= since:
            continue

        configuration = replica.configurations()[0].configuration
        prompt = progress.replied_since(since)
        is_slow = is_quorum(configuration, progress.alive) and not is_quorum(configuration, prompt)
        if is_slow and warned_in != replica.promised:
            warned_in = replica.promised
            logger.warning(
                "the network is slow: a quorum takes longer than the election timeout to answer this leader; if "
                "another voter has better links, run `kv-client move-leader`, or else raise --election-timeout-ms",
                extra={"timeout_s": election_timeout_s},
            )
