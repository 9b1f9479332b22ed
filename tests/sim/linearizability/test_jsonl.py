"""Recording histories and storing them as JSON Lines.

An `Operation` is (client, start time, end time, request, outcome). Its `session` and `sequence` identify a write across
retries.
"""

import io
import json
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.sim.linearizability import (
    CompareAndSwap,
    Failed,
    History,
    HistoryInvalid,
    KeyValue,
    Operation,
    Put,
    Range,
    Recorder,
    Response,
    Unknown,
    check,
    read_history,
    write_history,
)
from tests.sim.linearizability.histories import make_history

HEADER = '{"format": "kvstore-history", "version": 1, "revision": 1, "entries": []}'


def serialize(history: History) -> str:
    file = io.StringIO()
    write_history(history, file)
    return file.getvalue()


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 2**32), sessions=st.booleans())
def test_round_trip(seed, sessions):
    history = make_history(Random(seed), 40, unknown=0.2, failed=0.2, sessions=sessions).history

    assert read_history(io.StringIO(serialize(history))) == history


@given(key=st.binary(min_size=1), value=st.binary(), expected=st.binary())
def test_arbitrary_bytes_round_trip(key, value, expected):
    entry = KeyValue(key, value, create_revision=2, mod_revision=3, version=2, lease=7)
    operations = [
        Operation("a", 0.1, 0.2, Put(key, value, lease=7), Response(revision=2, entries=())),
        Operation(
            "a",
            0.3,
            1 / 3,
            CompareAndSwap(key, "value", expected=expected, value=None),
            Response(revision=3, entries=(entry,), count=None, succeeded=True),
        ),
        Operation("é", 0.5, None, Range(key, range_end=value, limit=3), Unknown("\n")),
    ]
    text = serialize(History(operations, revision=7, entries=(entry,)))

    assert text.isascii()
    assert text.count("\n") == 4
    assert read_history(io.StringIO(text)) == History(operations, revision=7, entries=(entry,))


def test_file_format():
    action = CompareAndSwap(b"k\xff", "mod_revision", expected=4, value=None)
    operations = [
        Operation(
            "a",
            0.5,
            0.75,
            action,
            Response(revision=5, entries=None, count=None, succeeded=True),
            session=3,
            sequence=9,
        ),
        Operation("b", 0.5, None, Range(b"k", range_end=b"l"), Unknown("killed")),
        Operation("c", 1, 2, Put(b"k", b"v"), Failed("not the leader")),
    ]
    header, *lines = serialize(History(operations)).splitlines()

    assert header == HEADER
    assert [json.loads(line) for line in lines] == [
        {"client": "a", "invoked_at": 0.5, "returned_at": 0.75, "session": 3, "sequence": 9, "op": "cas",
         "key": "k\u00ff", "compare": "mod_revision", "expected": 4, "value": None,
         "outcome": "ok", "revision": 5, "succeeded": True},
        {"client": "b", "invoked_at": 0.5, "returned_at": None, "op": "range", "key": "k", "range_end": "l",
         "outcome": "unknown", "reason": "killed"},
        {"client": "c", "invoked_at": 1, "returned_at": 2, "op": "put", "key": "k", "value": "v",
         "outcome": "failed", "reason": "not the leader"},
    ]  # fmt: skip


def test_optional_fields_and_empty_lines():
    lines = [
        HEADER,
        '{"client": "a", "invoked_at": 0, "returned_at": 1, "op": "range", "key": "k", "outcome": "ok", "revision": 1}',
        "",
        '{"client": "a", "invoked_at": 2, "returned_at": null, "op": "delete", "key": "k", "outcome": "unknown"}',
    ]

    first, second = read_history(lines).operations

    assert first == Operation("a", 0, 1, Range(b"k"), Response(revision=1))
    assert second.outcome == Unknown()


PUT = '{"client": "a", "invoked_at": 0, "returned_at": 1, "op": "put", "key": "k", "value": "v", "outcome": "ok", %s}'


@pytest.mark.parametrize(
    ("lines", "line", "reason"),
    [
        ([], 1, "expected a header"),
        (['{"format": "other"}'], 1, "expected a header"),
        (['{"format": "kvstore-history", "version": 2}'], 1, "unsupported version 2"),
        (['{"format": "kvstore-history", "version": 1}'], 1, "'revision' is missing"),
        ([HEADER, PUT % '"revision": 2', PUT[:40]], 3, "not JSON"),
        ([HEADER, "[]"], 2, "not an object"),
        ([HEADER, "{}"], 2, "'returned_at' is missing"),
        ([HEADER, PUT % '"x": 2'], 2, "'revision' is missing"),
        ([HEADER, (PUT % '"revision": 2').replace('"put"', '"pat"')], 2, "invalid op 'pat'"),
        ([HEADER, (PUT % '"revision": 2').replace('"ok"', '"good"')], 2, "invalid outcome 'good'"),
        ([HEADER, (PUT % '"revision": 2').replace('"k"', "7")], 2, "7 is not a string"),
        ([HEADER, (PUT % '"revision": 2').replace('"k"', '"\u20ac"')], 2, "latin-1"),
        ([HEADER, (PUT % '"revision": 2').replace("1,", "null,")], 2, "must have an unknown outcome"),
        ([HEADER, (PUT % '"revision": 2').replace("1,", "-1,")], 2, "-1.0 is before"),
        ([HEADER, (PUT % '"revision": 2, "session": 4')], 2, "set together"),
        ([HEADER, (PUT % '"revision": 2').replace('"put"', '"delete"')], 2, "requires 'count'"),
    ],
)
def test_malformed_line_is_reported(lines, line, reason):
    with pytest.raises(HistoryInvalid) as error:
        read_history(lines)

    assert error.value.line == line
    assert reason in error.value.reason


def test_recorder_reports_pending_operations_as_unknown():
    recorder = Recorder()
    first = recorder.record_invocation("a", Put(b"k", b"v"), at=0)
    recorder.record_invocation("b", Put(b"k", b"w"), at=0.5, session=1, sequence=1)
    recorder.record_return(first, Response(revision=3), at=1)
    history = recorder.history()

    assert history.operations == [
        Operation("a", 0, 1, Put(b"k", b"v"), Response(revision=3)),
        Operation("b", 0.5, None, Put(b"k", b"w"), Unknown("pending"), session=1, sequence=1),
    ]
    assert check(history).ok, "the pending write accounts for revision 2"
    with pytest.raises(KeyError):
        recorder.record_return(first, Response(revision=3), at=2)
