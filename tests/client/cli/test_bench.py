"""`kv-client bench` and its latency histogram.

`session_server` fakes the *session stream*, kvstore's streaming RPC for batched calls. `server` lacks that RPC.
"""

import json
import re
from itertools import pairwise

import pytest
from kvcli.commands.bench import KINDS, Histogram
from kvcli.common import ExitCode
from kvclient.errors import Code
from kvproto.session_pb2 import ClientBatch

from tests.client.cli.runner import TIMEOUTS, CliRunner, error_line
from tests.client.connection.session.stream_servers import ServerBatch, StreamServer, stream_server
from tests.client.servers import unused_endpoint

SHORT_RUN = ("--duration", "0.2", "--keys", "20", "--inflight", "8")


@pytest.fixture
def session_server():
    with stream_server() as server:
        yield server


@pytest.fixture
def session_cli(monkeypatch, session_server) -> CliRunner:
    return CliRunner(monkeypatch, KV_ENDPOINTS=session_server.endpoint)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("conns", [1, 3])
def test_report_matches_the_load_on_the_server(session_cli, session_server, kind, conns):
    document = json.loads(
        session_cli.ok("-o", "json", "bench", kind, "--conns", str(conns), "--value-size", "5", *SHORT_RUN)
    )
    assert [document[name] for name in ("kind", "conns", "inflight", "keys", "value_size")] == [kind, conns, 8, 20, 5]
    calls, latency = document["calls"], document["latency_s"]
    assert calls >= 8
    assert document["elapsed_s"] >= 0.2
    assert document["calls_per_s"] == pytest.approx(calls / document["elapsed_s"])
    assert sum(row["calls"] for row in document["histogram"]) == calls
    assert 0 < latency["p50"] <= latency["p90"] <= latency["p99"] <= latency["p99.9"] <= latency["max"]
    assert 0 < latency["mean"] <= latency["max"]
    assert document["errors"] == {}
    writes = {"put": calls, "get": 20, "txn": calls + 20}.get(kind)  # all but "put" first write the 20 keys
    assert writes is None or session_server.store.applied_writes == writes
    keys = {b"bench/%08d" % number for number in range(20)}
    assert set(session_server.store.values) <= keys if kind == "put" else set(session_server.store.values) == keys
    assert len(session_server.requested_sessions) == conns, "each connection opens one session stream"


def test_plain_output(session_cli):
    lines = session_cli.ok("bench", "put", *SHORT_RUN).decode().splitlines()
    assert re.fullmatch(r"[1-9]\d* calls in \d+\.\d\d s: [\d,]+ per second", lines[0])
    assert all(column in lines[2] for column in ("mean", "p50", "p90", "p99", "p99.9", "max"))
    assert any(line.startswith("<= ") and line.rstrip().endswith("#") for line in lines)


def test_works_without_the_session_stream(cli, server):
    document = json.loads(cli.ok("-o", "json", "bench", "mixed", *SHORT_RUN))
    assert document["calls"] > 0
    assert server.proposed_writes > 20


def test_inflight_limit(session_cli, session_server):
    session_cli.ok("bench", "put", *SHORT_RUN)
    assert max(len(batch.entries) for batch in session_server.batches) <= 8
    assert len(session_server.batches[0].entries) == 8


@pytest.mark.slow
def test_unreachable_server(monkeypatch):
    with unused_endpoint() as unreachable:
        session_cli = CliRunner(monkeypatch, KV_ENDPOINTS=unreachable)
        for kind in ("put", "get"):
            results = (session_cli("--timeout", timeout, "bench", kind, *SHORT_RUN) for timeout in TIMEOUTS)
            result = next(result for result in results if unreachable in error_line(result.err))
            assert (result.code, result.out) == (ExitCode.FAILED, b"")


def test_partial_errors_are_reported_with_exit_code_4(monkeypatch):

    def reject_even_sequences(server: StreamServer, batch) -> ServerBatch:
        odd_writes = ClientBatch(entries=[entry for entry in batch.entries if entry.sequence % 2])
        responses = server.store.execute(odd_writes)
        for entry in batch.entries:
            if not entry.sequence % 2:
                rejection = responses.writes.add(sequence=entry.sequence).error
                rejection.code, rejection.message = Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"
        return responses

    with stream_server(on_batch=reject_even_sequences) as server:
        result = CliRunner(monkeypatch, KV_ENDPOINTS=server.endpoint)("-o", "json", "bench", "put", *SHORT_RUN)
    document = json.loads(result.out)
    assert result.code == ExitCode.UNKNOWN_OUTCOME
    assert document["calls"] > 0
    assert document["errors"]["ResourceExhausted"] > 0
    assert "ResourceExhausted" in error_line(result.err)


@pytest.mark.parametrize(
    "arguments", [["watch"], [], ["put", "--inflight", "0"], ["put", "--duration", "0"], ["put", "--conns", "x"]]
)
def test_usage_errors(session_cli, session_server, arguments):
    result = session_cli("bench", *arguments)
    assert (result.code, result.out) == (ExitCode.USAGE, b"")
    assert error_line(result.err)
    assert session_server.requested_sessions == []


def test_histogram_percentiles():
    histogram = Histogram()
    for number in range(1, 10_001):
        histogram.add(number / 1000)
    for percent, expected in ((50, 5.0), (90, 9.0), (99, 9.9), (99.9, 9.99), (100, 10.0)):
        assert histogram.percentile(percent) == pytest.approx(expected, rel=0.03)
    assert (histogram.count, histogram.max_s) == (10_000, 10.0)
    assert histogram.mean_s == pytest.approx(5.0005)


def test_histogram_rows_double_and_cover_all_samples():
    histogram = Histogram()
    for duration_s in (0.0, 1e-9, 1e-4, 3e-4, 0.7):
        histogram.add(duration_s)
    rows = list(histogram.rows())
    assert sum(count for _, count in rows) == 5
    bounds = [bound for bound, _ in rows]
    assert all(after == pytest.approx(2 * before) for before, after in pairwise(bounds))
    assert bounds[-1] >= 0.7


def test_empty_histogram():
    empty = Histogram()
    assert (empty.percentile(50), empty.mean_s, empty.max_s, list(empty.rows())) == (0.0, 0.0, 0.0, [])
