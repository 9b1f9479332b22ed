"""Detects outgoing connections that stall without an error. Peer links and snapshot downloads use it.

Silence alone is weak evidence: the peer may be busy or far away, and then redialing only loses the data in flight.
After a short silence the watchdog therefore *probes* the peer, by calling `Hello` on a new connection. If the probe is
answered and the watched connection stays silent, that connection is abandoned. If the probe is not answered either, the
watched connection is kept until it has been silent for `IDLE_TIMEOUT_S`.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from kvproto import paxos_pb2 as pb

from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import PROTOCOL_VERSION
from kvstore.peers.transport.wire import HELLO_TIMEOUT_S, IDLE_TIMEOUT_S, KEEPALIVE_S

_PROBE_AFTER_S: Final = 2.5 * KEEPALIVE_S
"""How long a connection must be silent before the peer is probed with a `Hello` call on a new connection.

The watchdog checks only once per `KEEPALIVE_S`, so in effect it probes after three silent intervals. If the peer
answers the probe but the watched connection stays silent, the watchdog reports the stall one interval later. That is
still before the default election timeout has passed.
"""

# After a successful probe, the watchdog gives the watched connection extra time to respond: the probe's duration
# multiplied by this factor.
_RECOVERY_PROBES: Final = 3


class ConnectionStalled(Exception):
    """The connection stopped making progress and should be replaced."""


class Watchdog:
    """Watches one connection at a time.

    Args:
        connector: Opens the connections for probes.
        address: The peer's address, for probes.
        send_keepalive: Called every `KEEPALIVE_S` to make the peer respond.
    """

    def __init__(
        self, connector: Connector, address: str, *, send_keepalive: Callable[[], None] = lambda: None
    ) -> None:
        self._connector = connector
        self.address = address
        self._send_keepalive = send_keepalive
        self._silent_s = 0.0
        """How long the peer has been silent. It starts below zero if `record_progress` has allowed extra time.

        The watchdog adds up its own sleeps instead of reading a clock. A sleep that ends late counts only with its
        intended length, so that a pause of this process is not blamed on the peer.
        """
        self._probe_answered = False
        self._progressed = False  # whether the watched connection has responded since the latest probe began

    def record_progress(self, *, extra_timeout_s: float = 0.0) -> None:
        """Record a response, and allow the next one to take `extra_timeout_s` longer than usual."""
        self._silent_s = -extra_timeout_s
        self._probe_answered = False
        self._progressed = True

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Interrupt the enclosed block if `record_progress` stops being called.

        Raises:
            ConnectionStalled: If the block was interrupted.
            TimeoutError: If the block itself raised it.
        """
        self.record_progress()
        # This timeout has no deadline. `_watch` makes it expire, which cancels the enclosed block.
        interrupt = asyncio.timeout(None)
        task = asyncio.create_task(self._watch(interrupt), name=f"watchdog for {self.address}")
        try:
            async with interrupt:
                yield
        except TimeoutError:
            if not interrupt.expired():
                raise
            raise ConnectionStalled(task.result()) from None
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _watch(self, interrupt: asyncio.Timeout) -> str:
        """Wait for a stall, make `interrupt` expire, and return the reason."""
        try:
            reason = await self._wait_for_stall()
        except Exception:
            interrupt.reschedule(0)  # `watching` re-raises this exception from `task.result()`
            raise
        interrupt.reschedule(0)
        return reason

    async def _wait_for_stall(self) -> str:
        """Send keepalives and probes until the connection counts as stalled, and return the reason."""
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            if self._probe_answered:
                return "the connection is silent although the peer answers on a new one"
            self._silent_s += KEEPALIVE_S
            if self._silent_s >= IDLE_TIMEOUT_S:
                return f"no response for {IDLE_TIMEOUT_S} s"
            self._send_keepalive()
            if self._silent_s >= _PROBE_AFTER_S:
                await self._probe()

    async def _probe(self) -> None:
        """Call `Hello` on a new connection, and record whether the peer has answered.

        Record nothing if the watched connection responds in the meantime.
        """
        loop = asyncio.get_running_loop()
        self._progressed = False
        started_at = loop.time()
        request = pb.HelloRequest(protocol_version=PROTOCOL_VERSION)
        reply = await self._connector.call_hello(self.address, request, timeout_s=HELLO_TIMEOUT_S)
        is_answered = reply is not None

        if is_answered:
            # Give the watched connection time to recover, in proportion to the probe's duration. A slow probe means a
            # slow network, and TCP needs several round trips to retransmit lost data.
            probe_s = loop.time() - started_at
            await asyncio.sleep(_RECOVERY_PROBES * probe_s)
        if not self._progressed:
            self._probe_answered = is_answered
            self._silent_s += min(loop.time() - started_at, HELLO_TIMEOUT_S)
