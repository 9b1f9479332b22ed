"""Short leases that the leader renews in its memory, so that their holders wait for no disk.

1. **Delegate.** A logged renewal hands a short lease to the leader. The lease then has no deadline in the state, so no
   expiry can end it, and the lease clock needs no ticks for it.
2. **Renew.** The leader answers further renewals from memory, once a quorum has confirmed its ballot (`LeaseManager`).
3. **Recall.** After two thirds of a lifetime without a renewal, the leader logs that the last third has begun.
4. **Inherit.** A new leader logs a whole lifetime for each lease that an earlier leader may have renewed. Only a
   renewal delegates the lease again, so a dead holder's lease gains from one election at most.
5. **Fence.** A batch that follows one of a higher ballot delegates, recalls and inherits nothing (`LeaseTable`),
   and its renewals are not answered.

"Client leases" in `docs/internals/protocol.md` has the argument that no lease ends early.
"""

from collections import deque
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import UpdateLeases

from kvstore.paxos.core import Paxos
from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.messages import LeaseAge, LeaseAgeReply
from kvstore.replica.requests.write_queue import ProposedBatch
from kvstore.replica.steps import ClientResponse, LeaseAgeResult
from kvstore.state.leases import recall_age_ms
from kvstore.state.reader import StoreReader

_DELEGATED_MAX: Final = 65_536  # while the leader has this many leases in memory, it takes no more
_RECALLS_MAX: Final = 4096  # per batch, and as many inherited leases
_RECALL_INTERVAL_S: Final = 0.1  # each search for leases to recall passes over all, and may take a slot


class _Times(NamedTuple):
    """A delegated lease, on the leader's clock."""

    renewed_at: float
    recall_at: float


class Delegation:
    """The leases that are delegated to this node in its current ballot.

    Args:
        is_wanted: False if this node is to log all renewals. A store that is open only for moments must count the time
            between them, which it can do only for a lease with a deadline.
    """

    def __init__(self, paxos: Paxos, store: StoreReader, *, is_wanted: bool) -> None:
        self._paxos = paxos
        self._store = store
        self._is_wanted = is_wanted
        self.reset()

    def reset(self) -> None:
        """Forget all leases, because the ballot has changed."""
        self._leases: dict[int, _Times] = {}
        self._next_recall_at = inf
        self._unapplied: deque[ProposedBatch] = deque()
        self._inherited_end = 0  # the slots below this one have left no lease to inherit

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._leases

    def renew(self, lease_id: int, now: float) -> int | None:
        """Restart a lease in memory and return its TTL, or return None if the state does not show it as delegated."""
        ttl_s = self._store.leases.delegated_ttl_s(lease_id)
        if ttl_s is not None:
            recall_at = now + recall_age_ms(ttl_s) / 1000
            self._leases[lease_id] = _Times(now, recall_at)
            self._next_recall_at = min(self._next_recall_at, recall_at)
        return ttl_s

    def age_ms(self, lease_id: int, now: float) -> int | None:
        """Return the time since a lease was renewed, 0 if it is about to be inherited, and otherwise None."""
        for proposal in self._unapplied:
            if proposal.decided_in is not None and lease_id in _command_of(proposal).renew:
                return 0  # the node that asks may have applied this renewal first
        if (times := self._leases.get(lease_id)) is None:
            return 0 if self._may_inherit else None
        return max(0, int((now - times.renewed_at) * 1000))

    @property
    def due_at(self) -> float:
        """When `complete` may find leases to recall or inherit."""
        if self._unapplied:  # the memory does not show yet what those batches renew
            return inf
        return -inf if self._may_inherit else self._next_recall_at

    def complete(self, command: UpdateLeases, now: float) -> None:
        """Add this module's fields to a command that is about to be proposed, and then passed to `on_proposed`."""
        if command.renew and self._is_wanted and len(self._leases) < _DELEGATED_MAX:
            command.delegates = True
        if now >= self.due_at:
            command.inherit.extend(self._find_inherited() if self._may_inherit else ())
            command.recall.extend(self._take_recalled(now))

    def on_proposed(self, proposal: ProposedBatch) -> None:
        """Track a batch whose only entry is a command from `complete`."""
        self._unapplied.append(proposal)

    def on_applied(self, now: float) -> None:
        """Take over the leases that this ballot's batches have delegated."""
        while self._unapplied:
            slot = self._unapplied[0].decided_in
            if slot is None or slot >= self._store.applied_end:
                return
            for lease_id in _command_of(self._unapplied.popleft()).renew:
                self.renew(lease_id, now)

    @property
    def _may_inherit(self) -> bool:
        return self._inherited_end < self._other_ballots_end

    @property
    def _other_ballots_end(self) -> int:
        """The slot after the latest applied batch of any other ballot."""
        clock = self._store.leases.clock
        end = clock.other_ballots_end if clock.ballot == self._paxos.ballot else clock.batches_end
        return min(end, self._store.applied_end)  # the clock also shows a batch that is only partly applied

    def _find_inherited(self) -> list[int]:
        """Return leases that the state shows as delegated, but not to this node."""
        lease_ids = list(islice((id_ for id_ in self._store.leases.delegated_ids() if id_ not in self), _RECALLS_MAX))
        if not lease_ids:
            self._inherited_end = self._other_ballots_end
        return lease_ids

    def _take_recalled(self, now: float) -> list[int]:
        """Forget and return the leases that are due for a recall. Their renewals are logged from now on."""
        due = [lease_id for lease_id, times in self._leases.items() if times.recall_at <= now][:_RECALLS_MAX]
        for lease_id in due:
            del self._leases[lease_id]
        earliest = min((times.recall_at for times in self._leases.values()), default=inf)
        self._next_recall_at = max(earliest, now + _RECALL_INTERVAL_S)
        return [id_ for id_ in due if self._store.leases.delegated_ttl_s(id_) is not None]  # the others were revoked


def _command_of(proposal: ProposedBatch) -> UpdateLeases:
    return proposal.batch.entries[0].update_leases


class AgeQueries:
    """This node's questions to the leader about the age of delegated leases. The results are appended to `responses`.

    Attributes:
        pending: Each question's lease id, and when it was last sent, by request id. That is also its message id.
    """

    def __init__(self, config: ReplicaConfig, responses: list[ClientResponse]) -> None:
        self._pending_max = config.pending_requests_max
        self._next_request_id = config.first_message_id
        self._responses = responses
        self.pending: dict[int, tuple[int, float]] = {}

    def add(self, lease_id: int) -> int:
        """Queue a question and return its request id. Raises `Overloaded` at the limit."""
        if len(self.pending) >= self._pending_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self.pending[request_id] = lease_id, -inf
        return request_id

    def cancel(self, request_id: int) -> None:
        """Drop a question without producing a result."""
        self.pending.pop(request_id, None)

    def take_messages(self, now: float, timeout_s: float) -> list[LeaseAge]:
        """Return the questions that are new, or have had no answer for `timeout_s`."""
        due = [LeaseAge(id_, lease) for id_, (lease, sent_at) in self.pending.items() if sent_at + timeout_s <= now]
        for message in due:
            self.pending[message.message_id] = message.lease_id, now
        return due

    def on_reply(self, reply: LeaseAgeReply) -> None:
        """Respond to a question, unless it was answered or cancelled."""
        if self.pending.pop(reply.message_id, None) is not None:
            self._responses.append(LeaseAgeResult(reply.message_id, reply.age_ms))
