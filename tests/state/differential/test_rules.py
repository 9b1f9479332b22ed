"""What each extension does to a store under random commands must be what its rules say."""

from itertools import islice

import pytest

from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.operations import EXTENSIONS
from kvstore.state.transactions.intervals import interval
from kvstore.state.transactions.write_set import WriteSet
from tests.state.differential.commands import LARGE_VALUE_BYTES, Generator
from tests.state.differential.replicas import Replica

SLACK_BYTES = LARGE_VALUE_BYTES // 2  # the rules may disregard all but the generator's large values


def check_plan(rules, plan, write_set: WriteSet, request, read_lengths: list[int]):
    """Run `plan`, and compare what it reads, writes and returns with the other rules."""
    keys_before, access = len(write_set.keys), rules.access(request)
    read_lengths.clear()
    try:
        response = plan(write_set, request)
    finally:
        assert sum(read_lengths) <= SLACK_BYTES, f"no memory is reserved for the values that {request} reads"
    assert response.ByteSize() <= SLACK_BYTES, f"no memory is reserved for the response to {request}"
    assert access.reads or not read_lengths, f"`access` lacks a read for {request}"
    for key in write_set.keys[keys_before:]:
        assert access.writes, f"`access` lacks a write for {request}"
        assert key in interval(access.key, access.range_end), f"`access` lacks the key {key} for {request}"
        assert key in [row.key for row in rules.new_rows(request)], f"`new_rows` lacks the key {key} for {request}"
    return response


@pytest.mark.slow
def test_extensions_do_what_their_rules_say(monkeypatch) -> None:
    read_lengths, read_value, succeeded = [], Keyspace.value, set()

    def record_read(keyspace, header):
        read_lengths.append(header.value_length)
        return read_value(keyspace, header)

    def checked(kind, rules, plan):
        def run(write_set, request):
            response = check_plan(rules, plan, write_set, request, read_lengths)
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
