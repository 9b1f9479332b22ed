"""Short leases that the leader renews in its memory, so that their holders wait for no disk.

A lease's *lifetime* is its TTL plus a small margin for clock drift.

1. **Delegate.** A renewal that goes through the log *delegates* a short lease to the leader. The lease then has no
   deadline in the state. So it cannot expire, and the leader need not propose empty batches to advance the lease clock
   for it.
2. **Renew.** The leader answers each further renewal from memory, once a quorum has confirmed that it still leads
   (`LeaseManager`).
3. **Recall.** If two thirds of a lifetime pass without a renewal, the leader logs a deadline that is one third of a
   lifetime away.
4. **Inherit.** A new leader does not know when its predecessor last renewed a delegated lease, so it logs a deadline
   that is a whole lifetime away. Only a renewal delegates the lease again, so at most one election can extend the lease
   of a dead holder.
5. **Stale batches.** A batch is *stale* if a batch in an earlier slot has a higher ballot, which shows that the stale
   batch comes from a deposed leader. A stale batch cannot delegate, recall or inherit a lease (`LeaseTable`), and its
   renewals are not answered.

"Renewals in memory" in `docs/internals/protocol.md` has the argument that no lease expires early.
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

_DELEGATED_MAX: Final = 65_536  # while the leader has this many leases in memory, it delegates no more
_RECALLS_MAX: Final = 4096  # the most leases that one batch recalls, and also the most that it inherits
# The shortest time between two searches for leases to recall. Each search scans all delegated leases, and its result
# may take up a slot.
_RECALL_INTERVAL_S: Final = 0.1


class _Times(NamedTuple):
    """When a delegated lease was last renewed and when it is due for a recall, on the leader's clock."""

    renewed_at: float
    recall_at: float


class Delegation:
    """The leases that are delegated to this node in its current ballot.

    Args:
        is_wanted: If false, this node delegates no leases, and so logs all renewals. This is meant for an embedded
            store, which may be open only briefly each time. Its leases must also age while it is closed, and that works
            only for a lease with a deadline in the state, which a delegated lease lacks.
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
        # A new leader inherits the leases that other leaders have delegated. This node has finished doing so for all
        # leases that were delegated in the slots below `_inherited_end`.
        self._inherited_end = 0

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._leases

    def renew(self, lease_id: int, now: float) -> int | None:
        """Renew a lease in memory and return its TTL, or return None if the state does not show it as delegated."""
        ttl_s = self._store.leases.delegated_ttl_s(lease_id)
        if ttl_s is not None:
            recall_at = now + recall_age_ms(ttl_s) / 1000
            self._leases[lease_id] = _Times(now, recall_at)
            self._next_recall_at = min(self._next_recall_at, recall_at)
        return ttl_s

    def due_for_recall(self, now: float) -> list[int]:
        """Return the leases that the next recall takes out of this leader's memory, at most `_RECALLS_MAX`."""
        return [lease_id for lease_id, times in self._leases.items() if times.recall_at <= now][:_RECALLS_MAX]

    def age_ms(self, lease_id: int, now: float) -> int | None:
        """Return the time since a lease was last renewed, or None if the lease is not delegated to this node.

        A new leader may not have inherited the leases of earlier leaders yet. Until it has, return 0 instead of None
        for an unknown lease. Inheriting will give the lease its whole lifetime again, as if it had just been renewed.
        """
        for proposal in self._unapplied:
            if proposal.decided_in is not None and lease_id in _command_of(proposal).renew:
                # A renewal of this lease is decided, but not applied here yet, so `_leases` does not show it. Count it
                # nevertheless, because the node that asks for the age may have applied it already.
                return 0
        if (times := self._leases.get(lease_id)) is None:
            return 0 if self._may_inherit else None
        return max(0, int((now - times.renewed_at) * 1000))

    @property
    def due_at(self) -> float:
        """When `complete` may find leases to recall or inherit."""
        if self._unapplied:  # Wait until these batches are applied, because `_leases` does not show their renewals yet.
            return inf
        return -inf if self._may_inherit else self._next_recall_at

    def complete(self, command: UpdateLeases, now: float) -> None:
        """Set the `delegates`, `inherit` and `recall` fields of a command that is about to be proposed.

        After proposing the command, pass its batch to `on_proposed`.
        """
        if command.renew and self._is_wanted and len(self._leases) < _DELEGATED_MAX:
            command.delegates = True
        if now >= self.due_at:
            command.inherit.extend(self._find_inherited() if self._may_inherit else ())
            command.recall.extend(self._take_recalled(now))

    def on_proposed(self, proposal: ProposedBatch) -> None:
        """Track a batch whose only entry is a command from `complete`."""
        self._unapplied.append(proposal)

    def on_applied(self, now: float) -> None:
        """Start to renew in memory the leases that this leader's newly applied batches have delegated."""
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
        # The lease clock records a batch as soon as the store starts to apply it. Cap the result at `applied_end`, to
        # leave out a batch that is only partly applied.
        return min(end, self._store.applied_end)

    def _find_inherited(self) -> list[int]:
        """Return up to `_RECALLS_MAX` leases to inherit.

        These are the leases that the state shows as delegated, but that are not in this leader's memory.
        """
        lease_ids = list(islice((id_ for id_ in self._store.leases.delegated_ids() if id_ not in self), _RECALLS_MAX))
        if not lease_ids:
            self._inherited_end = self._other_ballots_end
        return lease_ids

    def _take_recalled(self, now: float) -> list[int]:
        """Remove the leases that are due for a recall from the leader's memory, and return their ids.

        The next renewal of such a lease goes through the log again.
        """
        due = self.due_for_recall(now)
        for lease_id in due:
            del self._leases[lease_id]
        earliest = min((times.recall_at for times in self._leases.values()), default=inf)
        self._next_recall_at = max(earliest, now + _RECALL_INTERVAL_S)
        # Leave out the leases that have been revoked.
        return [id_ for id_ in due if self._store.leases.delegated_ttl_s(id_) is not None]


def _command_of(proposal: ProposedBatch) -> UpdateLeases:
    return proposal.batch.entries[0].update_leases


class AgeQueries:
    """This node's questions to the leader about how long ago delegated leases were renewed.

    The results are appended to `responses`.

    Attributes:
        pending: Each question's lease id, and when the question was last sent, by request id. The request id also
            serves as the message id.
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
