"""One replica: Paxos orders the puts in a log, and every node applies that log to its own dictionary.

`Paxos` does no I/O. `Node` tells it what has happened, and then carries out the *effects* that `Paxos` returns, such as
messages to send and records to write.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from random import Random

from examples.minimal_store.store_pb2 import Command
from kvstore import paxos
from kvstore.acceptor_log import AcceptorLog


class Refused(Exception):
    """The request had no effect, because this node is not the leader or is busy."""


class Node:
    """Connects Paxos to a log, a dictionary and a `send` function, which may lose messages but must not block."""

    def __init__(
        self,
        own_id: paxos.AcceptorId,
        voters: Iterable[paxos.AcceptorId],
        log: AcceptorLog,
        send: Callable[[paxos.AcceptorId, paxos.Message], None],
    ) -> None:
        self._log = log
        self._send = send
        # The dictionary does not survive a restart. Paxos recovers its promise and votes from the log and decides all
        # slots again, which refills the dictionary.
        self._data: dict[str, str] = {}
        self._applied_end = 0  # all slots below this one are applied
        stored = log.recover(from_slot=paxos.Slot(0))
        members = paxos.Configuration(epoch=1, voters=tuple(sorted(voters)))
        recovered = paxos.RecoveredState(
            configurations=(paxos.EffectiveConfiguration(paxos.Slot(0), members),),
            promised=stored.promised,
            accepted=stored.accepted,
        )
        self._paxos = paxos.Paxos(paxos.PaxosConfig(acceptor_id=own_id), recovered, rng=Random(), now=time.monotonic())
        # Each waiting request has a future, whose result says whether the request has succeeded.
        self._puts: dict[paxos.ProposalId, asyncio.Future[bool]] = {}
        self._gets: dict[paxos.ReadId, asyncio.Future[bool]] = {}
        self._has_input = asyncio.Event()

    # Inputs

    def receive(self, sender: paxos.AcceptorId, message: paxos.Message) -> None:
        """Handle a message from another node."""
        self._paxos.receive(sender, message, time.monotonic())
        self._has_input.set()

    async def put(self, key: str, value: str) -> None:
        """Return once a majority has the put on disk and this node has applied it. Raises `Refused`."""
        if self._paxos.proposal_capacity == 0:
            raise Refused
        command = Command(id=os.urandom(16), key=key, value=value)
        proposal_id = self._paxos.propose(command.SerializeToString(), time.monotonic())
        self._puts[proposal_id] = asyncio.Future()
        await self._wait(self._puts[proposal_id])

    async def get(self, key: str) -> str | None:
        """Return the latest value, or None if there is none. Raises `Refused`."""
        if not self._paxos.is_leader:
            raise Refused
        # Another node may have become leader and changed the key without this node knowing. So before reading, have a
        # majority confirm that this node still leads.
        read_id = self._paxos.confirm_leadership(time.monotonic())
        self._gets[read_id] = asyncio.Future()
        await self._wait(self._gets[read_id])
        return self._data.get(key)

    async def _wait(self, outcome: asyncio.Future[bool]) -> None:
        self._has_input.set()
        # `run` sets the future's result even if the client has given up, so the future must not be cancelled.
        has_succeeded = await asyncio.shield(outcome)
        if not has_succeeded:
            raise Refused

    # Effects

    async def run(self) -> None:
        """Carry out the effects of inputs and timers, forever.

        If the disk fails, this raises an exception, and the process must then exit.
        """
        while True:
            self._has_input.clear()
            self._paxos.tick(time.monotonic())  # elections and heartbeats
            effects = self._paxos.take_effects()
            self._send_messages(effects)
            self._persist(effects)
            self._apply(effects)
            self._answer_gets(effects)
            self._print_leader(effects)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._paxos.next_deadline() - time.monotonic()):
                    await self._has_input.wait()

    def _send_messages(self, effects: paxos.Effects) -> None:
        for envelope in effects.messages:
            self._send(envelope.to, envelope.message)
        for read in effects.log_reads:  # a node that lags has asked for slots that are no longer in memory
            entries = self._log.read_decided(read.start, read.end, bytes_max=read.bytes_max)
            self._send(read.requester, paxos.Decided(entries, self._paxos.decided_end))

    def _persist(self, effects: paxos.Effects) -> None:
        """Write promises and votes to disk. Paxos holds back the messages that reveal them until this is done."""
        if effects.log_write is not None:
            self._log.append(effects.log_write)  # one SQLite transaction, with fsync
            self._paxos.on_persisted(effects.log_write.write_id, time.monotonic())
            self._has_input.set()

    def _apply(self, effects: paxos.Effects) -> None:
        """Apply the values that a majority has accepted. Every node gets the same values, in the same order."""
        for decided in effects.decided:
            # A value that is not a `Payload` is a no-op, with which a new leader has filled a gap in the log.
            if isinstance(decided.value, paxos.Payload):
                command = Command.FromString(decided.value.data)
                self._data[command.key] = command.value
            self._applied_end = decided.slot + 1
            if decided.proposal_id is not None:
                self._puts.pop(decided.proposal_id).set_result(True)
        for proposal_id in effects.proposals_lost:  # another leader's value has won the slot
            self._puts.pop(proposal_id).set_result(False)

    def _answer_gets(self, effects: paxos.Effects) -> None:
        for ready in effects.reads_ready:
            assert ready.index <= self._applied_end, "`_apply` must first apply all slots that this read has to see"
            self._gets.pop(ready.read_id).set_result(True)
        for read_id in effects.reads_failed:
            self._gets.pop(read_id).set_result(False)

    def _print_leader(self, effects: paxos.Effects) -> None:
        if effects.leadership_change is not None:
            leader = effects.leadership_change.leader
            print("no leader is known" if leader is None else f"node {leader} leads", flush=True)
