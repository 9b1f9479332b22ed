"""What each extension does to a store under random commands must be what its rules say."""

from itertools import islice

import pytest

from kvstore.state.draft import Draft
from kvstore.state.intervals import interval
from kvstore.state.limits import StateLimits
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.operations import EXTENSIONS
from tests.state.differential.commands import LARGE_VALUE_BYTES, Generator
from tests.state.differential.replicas import Replica

SLACK_BYTES = LARGE_VALUE_BYTES // 2  # the rules may disregard all but the generator's large values


def check_plan(rules, plan, draft: Draft, request, read_lengths: list[int]):
    """Run `plan`, and compare what it reads, writes and returns with the other rules."""
    index, before = draft.keyspace.index, dict(draft.writes)
    access, rows, read_bytes = rules.access(request), rules.new_rows(index, request), rules.read_bytes(index, request)
    read_lengths.clear()
    try:
        response = plan(draft, request)
    finally:
        assert sum(read_lengths) <= read_bytes + SLACK_BYTES, f"`read_bytes` is too low for {request}"
    assert response.ByteSize() <= rules.returned_bytes(response) + SLACK_BYTES, f"`returned_bytes` is low for {request}"
    assert access.reads or not rules.returned_bytes(response), f"`access` lacks a read for {request}"
    written = {key: write for key, write in draft.writes.items() if key not in before or before[key] != write}
    for key in written:
        assert access.writes, f"`access` lacks a write for {request}"
        assert key in interval(access.key, access.range_end), f"`access` lacks the key {key} for {request}"
    # A value that moves to another key is paid for by the row that it leaves.
    moved_bytes = sum(index.value_length(key) for key, write in written.items() if write is None)
    added_bytes = sum(len(write[0]) for write in written.values() if write) - moved_bytes
    if not before:  # the estimate cannot know what earlier operations have written
        assert added_bytes <= sum(row.value_bytes for row in rows) + SLACK_BYTES, f"`new_rows` is too low for {request}"
    return response


@pytest.mark.slow
def test_extensions_do_what_their_rules_say(monkeypatch) -> None:
    read_lengths, read_value, succeeded = [], Keyspace.value, set()

    def record_read(keyspace, header):
        read_lengths.append(header.value_length)
        return read_value(keyspace, header)

    def checked(kind, rules, plan):
        def run(draft, request):
            response = check_plan(rules, plan, draft, request, read_lengths)
            succeeded.add(kind)
            return response

        return run

    monkeypatch.setattr(Keyspace, "value", record_read)
    for kind, rules in EXTENSIONS.items():
        monkeypatch.setattr(rules, "plan", checked(kind, rules, rules.plan))
    for seed in range(8):
        replica = Replica(StateLimits(), seed)
        for value in islice(Generator(seed, replica.store).slots(), 250):
            replica.apply(value)
    assert succeeded == EXTENSIONS.keys()
