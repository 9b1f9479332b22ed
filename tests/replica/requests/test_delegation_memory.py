"""What a leader remembers of its leases, in states that a cluster passes through only briefly."""

from unittest.mock import Mock

import pytest
from kvproto.command_pb2 import CommandBatch, UpdateLeases

from kvstore.replica.requests.delegation import Delegation
from kvstore.replica.requests.write_queue import ProposedBatch
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.state.helpers import entry, grant, new_store, revoke
from tests.state.test_leases import apply_after

OLD_BALLOT, BALLOT = (1, 1), (2, 2)
RECALL_AT = 7.0  # for a TTL of 9 s, renewed at time 0


class Leader:
    """A `Delegation` on a real store, in which the leases 7 and 8 have deadlines."""

    def __init__(self, *, is_wanted: bool = True) -> None:
        self.store = new_store()
        apply_after(self.store, 0, grant(7, 9), grant(8, 9), ballot=OLD_BALLOT)
        self.delegation = Delegation(Mock(ballot=BALLOT), self.store, is_wanted=is_wanted)

    def complete(self, now: float = 0.0, *, renew: tuple[int, ...] = ()) -> UpdateLeases:
        command = UpdateLeases(renew=renew)
        self.delegation.complete(command, now)
        return command

    def propose(self, command: UpdateLeases) -> ProposedBatch:
        proposal = ProposedBatch(CommandBatch(entries=[entry(command)]), local=[])
        self.delegation.on_proposed(proposal)
        return proposal

    def apply(self, proposal: ProposedBatch, now: float = 0.0) -> None:
        proposal.decided_in = self.store.applied_end
        self.delegation.on_applied(now)  # the slot is decided, but still waits
        apply_after(self.store, 0, proposal.batch.entries[0].update_leases, ballot=BALLOT)
        self.delegation.on_applied(now)

    def delegate(self, *lease_ids: int) -> None:
        self.apply(self.propose(self.complete(renew=lease_ids)))


@pytest.mark.parametrize("is_wanted", [True, False])
def test_leases_are_delegated_only_if_that_is_wanted(is_wanted: bool) -> None:
    leader = Leader(is_wanted=is_wanted)
    leader.delegate(7)
    assert (7 in leader.delegation) == is_wanted


def test_age_counts_from_a_logged_renewal_once_that_is_decided() -> None:
    leader = Leader()
    leader.delegate(7, 8)
    proposal = leader.propose(leader.complete(1.0, renew=(7,)))
    assert leader.delegation.age_ms(7, 2.0) == 2000
    proposal.decided_in = leader.store.applied_end
    assert [leader.delegation.age_ms(lease_id, 2.0) for lease_id in (7, 8)] == [0, 2000]


def test_lease_is_not_recalled_while_its_logged_renewal_waits_to_be_applied() -> None:
    leader = Leader()
    leader.delegate(7)
    proposal = leader.propose(leader.complete(1.0, renew=(7,)))
    assert not leader.complete(RECALL_AT).recall
    leader.apply(proposal, RECALL_AT)
    assert not leader.complete(RECALL_AT).recall
    assert leader.complete(2 * RECALL_AT).recall == [7]


def test_lease_is_due_for_a_recall_from_its_time_until_it_is_recalled() -> None:
    leader = Leader()
    leader.delegate(7)
    leader.complete()  # finds that there is nothing to inherit
    due_at = leader.delegation.due_at
    assert [leader.delegation.due_for_recall(due_at + late_s) for late_s in (-1, 0, 1)] == [[], [7], [7]]
    assert leader.complete(RECALL_AT).recall == [7]
    assert not leader.delegation.due_for_recall(RECALL_AT)


def test_revoked_lease_is_forgotten_without_a_recall() -> None:
    leader = Leader()
    leader.delegate(7)
    apply_after(leader.store, 0, revoke(7), ballot=BALLOT)
    assert not leader.complete(RECALL_AT).recall
    assert 7 not in leader.delegation


def test_leader_inherits_only_the_leases_of_others() -> None:
    leader = Leader()
    apply_after(leader.store, 0, UpdateLeases(renew=[7, 8], delegates=True), ballot=OLD_BALLOT)
    leader.apply(leader.propose(UpdateLeases(renew=[7], delegates=True)))
    assert leader.complete().inherit == [8]


def test_leader_searches_for_leases_to_inherit_only_after_batches_of_others() -> None:
    leader = Leader()
    assert leader.delegation.due_at < 0
    leader.complete()
    apply_after(leader.store, 0, ballot=BALLOT)
    apply_after(leader.store, 0, ballot=BALLOT)
    assert leader.delegation.due_at > RECALL_AT


def test_lease_is_inherited_if_the_slot_that_delegates_it_was_partly_applied_during_a_search() -> None:
    leader = Leader()
    commands = [entry(UpdateLeases(renew=[8])), entry(UpdateLeases(renew=[7], delegates=True))]
    batch = CommandBatch(entries=commands, origin={"round": 1, "acceptor_id": 1}, version=LATEST_CLUSTER_VERSION)
    steps = leader.store.apply_in_steps(leader.store.applied_end, batch)
    next(steps)
    assert not leader.complete().inherit
    list(steps)
    assert leader.complete().inherit == [7]
