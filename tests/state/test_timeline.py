"""Two stores can tell from one's tail whether they have applied the same slots."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kvproto.command_pb2 import CommandBatch

from kvstore.state.slots import timeline
from kvstore.state.store import Store
from tests.state.helpers import apply_batches, crash_and_reopen, new_store

# A slot is a no-op (None), or a batch from the process with this start id. All processes use the same ballot.
SLOTS = st.lists(st.sampled_from([None, 1, 2]), max_size=8)


def store_with(slots: list[int | None]) -> Store:
    store = new_store()
    for start_id in slots:
        origin = {"round": 2, "acceptor_id": 3, "start_id": start_id}
        apply_batches(store, None if start_id is None else CommandBatch(origin=origin))
    return store


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(shared=SLOTS, ours=SLOTS, theirs=SLOTS)
@example(shared=[1], ours=[1], theirs=[2])
@example(shared=[1], ours=[], theirs=[2])
def test_timelines_differ_exactly_if_a_common_slot_does(shared: list, ours: list, theirs: list) -> None:
    ours, theirs = shared + ours, shared + theirs
    differing = [slot for slot, (a, b) in enumerate(zip(ours, theirs, strict=False)) if a != b]
    found = crash_and_reopen(store_with(ours)).timeline.find_divergence(store_with(theirs).timeline.tail())
    assert (found is not None) == bool(differing)
    assert found is None or differing[0] <= found < min(len(ours), len(theirs))


def test_node_that_is_far_ahead_finds_the_divergence() -> None:
    behind, ahead = store_with([1, 1]), store_with([1, 2, *[None, 2] * timeline.TAIL_RUNS_MAX])
    assert behind.timeline.find_divergence(ahead.timeline.tail()) is None
    assert ahead.timeline.find_divergence(behind.timeline.tail()) == 1


def test_forgotten_runs_raise_no_false_alarm(monkeypatch) -> None:
    monkeypatch.setattr(timeline, "RUNS_MAX", 3)
    behind, ahead = store_with([1, 2]), crash_and_reopen(store_with([1, 2] * 5))
    assert len(ahead.timeline.tail().runs) == 3
    assert ahead.timeline.find_divergence(behind.timeline.tail()) is None
