"""Unary RPCs against faulty servers: reads fail over, and writes are retried only if definitely not applied."""

import time
from functools import partial

import pytest
from grpc import StatusCode
from h2.errors import ErrorCodes
from kvclient import (
    AsyncClient,
    ClientClosed,
    Compacted,
    Compare,
    DeadlineExceeded,
    Delete,
    Put,
    ResourceExhausted,
    Unavailable,
    UnknownOutcome,
)
from kvclient.errors import FutureRevision, NoLeader, ServerFailed, Unsupported
from kvproto.etcd import rpc_pb2 as rpc

from tests.client import raw_server as raw
from tests.client.raw_server import raw_server
from tests.client.servers import (
    Hang,
    Reject,
    Respond,
    api_server,
    expect_error_at_deadline,
    scripted_server,
    unused_endpoint,
)
from tests.waiting import WAIT_S, block_until

NO_LEADER = Reject(StatusCode.UNAVAILABLE, "etcdserver: no leader")
NOT_PROPOSED = Reject(StatusCode.UNAVAILABLE, "the leader could not be reached in time", reason="NOT_PROPOSED")
TIMED_OUT = Reject(StatusCode.UNAVAILABLE, "etcdserver: request timed out")
LEADER_CHANGED = Reject(StatusCode.UNAVAILABLE, "etcdserver: leader changed")
PUT_OK = Respond(rpc.PutResponse(header={"revision": 2}).SerializeToString())
RANGE_OK = Respond(rpc.RangeResponse(header={"revision": 2}, kvs=[{"key": b"a", "value": b"1"}]).SerializeToString())

WRITES = {
    "put": lambda client: client.put("a", "1"),
    "delete": lambda client: client.delete("a"),
    "delete_prefix": lambda client: client.delete("a", prefix=True),
    "delete_range": lambda client: client.delete_range("a", "b"),
    "compare_and_swap": lambda client: client.compare_and_swap("a", "1", "2"),
    "put in a txn": lambda client: client.txn().when(Compare.exists("a")).otherwise(Put("a", "1")).commit(),
    "delete in a txn": lambda client: client.txn().then(Delete("a")).commit(),
}
FAULTS = {  # injected after the whole request has been received
    "TCP reset": raw.reset,
    "TCP close": raw.close,
    "bytes that are not HTTP/2": raw.garbage,
    "NO_ERROR": raw.reset_stream(ErrorCodes.NO_ERROR),
    "INTERNAL_ERROR": raw.reset_stream(ErrorCodes.INTERNAL_ERROR),
    "CANCEL": raw.reset_stream(ErrorCodes.CANCEL),
    "ENHANCE_YOUR_CALM": raw.reset_stream(ErrorCodes.ENHANCE_YOUR_CALM),
    "INADEQUATE_SECURITY": raw.reset_stream(ErrorCodes.INADEQUATE_SECURITY),
    "GOAWAY, request possibly processed": raw.go_away(last_stream=raw.STREAM_ID_MAX),
    "HTTP 502": raw.http_status(502),
    "HTTP 503": raw.http_status(503),
    "HTTP 429": raw.http_status(429),
    "no status": raw.trailers(("x-nothing", "0")),
    "an unknown status": raw.trailers(("grpc-status", "77"), ("grpc-message", "unknown code")),
    "no body": raw.trailers(("grpc-status", "0")),
    # The five-byte gRPC prefix ends with the length of the message. 0xff 0xff is not valid protobuf.
    "half a body": raw.trailers(("grpc-status", "0"), body=b"\0\0\0\0\7x"),
    "a broken message": raw.trailers(("grpc-status", "0"), body=b"\0\0\0\0\2\xff\xff"),
}


@pytest.fixture
def connect(connect):
    """Send each call as a unary RPC. By default calls are pipelined on one stream; tests/client/session tests that."""
    return partial(connect, exactly_once=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [TIMED_OUT, LEADER_CHANGED, Reject(StatusCode.INTERNAL, "internal error"), Respond(b"\xff\xff")]
)
def test_write_with_unknown_outcome_is_sent_once(connect, fault):
    with scripted_server(fault) as first, scripted_server(PUT_OK) as second:
        for count, (name, write) in enumerate(WRITES.items(), start=1):
            with pytest.raises(UnknownOutcome) as error:
                write(connect([first.endpoint, second.endpoint]))
            assert (len(first.calls), second.calls) == (count, []), name
            assert error.value.endpoint == first.endpoint
            assert "write outcome is unknown" in str(error.value)


@pytest.mark.slow
def test_write_is_not_retried_after_transport_fault(connect, server):
    for name, fault in FAULTS.items():
        with raw_server(fault) as broken:
            with pytest.raises(UnknownOutcome):
                connect([broken.endpoint, server.endpoint]).put("a", "1")
            assert (broken.requests, server.proposed_writes) == (1, 0), name


@pytest.mark.parametrize(
    "fault", [raw.reset_stream(ErrorCodes.REFUSED_STREAM), raw.go_away(last_stream=0)], ids=["REFUSED_STREAM", "GOAWAY"]
)
def test_write_is_retried_if_http2_guarantees_that_it_was_ignored(connect, server, fault):
    with raw_server(fault) as broken:
        connect([broken.endpoint, server.endpoint]).put("a", "1")
        assert (broken.requests, server.proposed_writes) == (1, 1)


def test_response_after_graceful_goaway_is_accepted_and_next_call_reconnects(connect):
    streams = []

    def go_away_and_respond(connection, stream):
        streams.append(stream)
        # The frame has no flags and is on stream 0. Its payload names this stream as the last one to be processed.
        connection.sendall(raw.frame(raw.GOAWAY, 0, 0, stream.to_bytes(4) + ErrorCodes.NO_ERROR.to_bytes(4)))
        # A gRPC message starts with a zero byte (uncompressed) and a four-byte length.
        raw.trailers(("grpc-status", "0"), body=len(PUT_OK.payload).to_bytes(5) + PUT_OK.payload)(connection, stream)

    with raw_server(go_away_and_respond) as closing:
        client = connect(closing.endpoint)
        assert [client.put("a", "1").revision for _ in range(3)] == [2, 2, 2]
    assert streams == [1, 1, 1], "each call is the first stream of a new connection"


@pytest.mark.slow
def test_read_fails_over_after_transport_fault(connect, server):
    for count, (name, fault) in enumerate(FAULTS.items(), start=1):
        with raw_server(fault) as broken:
            assert connect([broken.endpoint, server.endpoint]).get("a") is None, name
            assert (broken.requests, server.replica.read_index_requests) == (1, count), name


def test_read_tries_each_endpoint_once_before_raising_server_failed(connect):
    for fault in (
        Reject(StatusCode.INTERNAL, "internal error"),
        Respond(b"\xff"),
        Reject(StatusCode.RESOURCE_EXHAUSTED, "a message that etcd never sends"),
    ):
        with scripted_server(fault) as first, scripted_server(fault) as second:
            with pytest.raises(ServerFailed) as error:
                connect([first.endpoint, second.endpoint], timeout=20).get("a")
            assert (len(first.calls), len(second.calls)) == (1, 1)
            assert error.value.endpoint == second.endpoint
            assert error.value.__context__ is None, "a protobuf exception escaped"


@pytest.mark.slow
@pytest.mark.parametrize("rejection", [NO_LEADER, NOT_PROPOSED], ids=["no leader", "not proposed"])
def test_unproposed_write_is_retried_round_robin(connect, rejection):
    with scripted_server(rejection, rejection, PUT_OK) as first, scripted_server(rejection) as second:
        assert connect([first.endpoint, second.endpoint]).put("a", "1").revision == 2
        payloads = {payload for _, payload in first.calls + second.calls}
    assert (len(first.calls), len(second.calls)) == (3, 2)
    assert payloads == {rpc.PutRequest(key=b"a", value=b"1").SerializeToString()}


@pytest.mark.slow
def test_no_leader_until_the_deadline(connect):
    with scripted_server(NO_LEADER) as first, scripted_server(NO_LEADER) as second:
        client = connect([first.endpoint, second.endpoint])
        for operation in (
            lambda timeout_s: client.put("a", "1", timeout=timeout_s),
            lambda timeout_s: client.get("a", timeout=timeout_s),
        ):
            no_leader = expect_error_at_deadline(operation, NoLeader)
            assert isinstance(no_leader, Unavailable)
            assert no_leader.message == "etcdserver: no leader"
        assert min(len(first.calls), len(second.calls)) >= 1


async def test_connection_refused_is_unavailable():
    with unused_endpoint() as unreachable:
        for operation in (lambda client: client.put("a", "1"), lambda client: client.get("a")):
            async with AsyncClient(unreachable) as client:
                with pytest.raises(Unavailable) as unavailable:
                    await operation(client)
            assert type(unavailable.value) is Unavailable
            assert "Connection refused" in unavailable.value.message
            assert unavailable.value.endpoint == unreachable


def test_fails_over_after_connection_refused(connect, server):
    with unused_endpoint() as unreachable:
        client = connect([unreachable, server.endpoint])
        assert client.put("a", "1").revision == 2
        assert client.get("a").value == b"1"
        assert server.proposed_writes == 1


@pytest.mark.slow
def test_fails_over_after_dns_failure(connect, server):
    client = connect(["does-not-exist.invalid:2379", server.endpoint])
    client.put("a", "1")
    assert server.proposed_writes == 1
    with pytest.raises(Unavailable):
        connect("does-not-exist.invalid:2379", timeout=0.5).put("a", "1")


def test_last_successful_endpoint_is_preferred(connect):
    with scripted_server(NO_LEADER) as first, scripted_server(PUT_OK) as second:
        client = connect([first.endpoint, second.endpoint])
        for _ in range(5):
            client.put("a", "1")
    assert (len(first.calls), len(second.calls)) == (1, 5)


async def test_read_fails_over_from_stalled_server():
    with scripted_server(Hang()) as stalled, scripted_server(RANGE_OK) as healthy:
        async with AsyncClient([stalled.endpoint, healthy.endpoint]) as client:
            assert (await client.get("a")).value == b"1"
            assert (await client.get("a", prefix=True)).kvs[0].value == b"1"
    assert (len(stalled.calls), len(healthy.calls)) == (1, 2)


@pytest.mark.slow
def test_calls_fail_at_their_deadline(connect):
    with scripted_server(Hang()) as stalled:
        client = connect(stalled.endpoint)
        expect_error_at_deadline(lambda timeout_s: client.get("a", timeout=timeout_s), DeadlineExceeded)
        expect_error_at_deadline(lambda timeout_s: client.delete("a", timeout=timeout_s), UnknownOutcome)
        expect_error_at_deadline(lambda timeout_s: client.put("a", "1", timeout=timeout_s), UnknownOutcome)
        started_at = time.monotonic()
        with pytest.raises((DeadlineExceeded, Unavailable)):  # the latter if a stall kept it from being sent
            connect(stalled.endpoint, timeout=0.3).get("a")
        assert time.monotonic() - started_at >= 0.29


def is_connected(client, endpoint: str) -> bool:
    """Inspect the channel state without making a call, which would itself detect a disconnect."""
    pool = getattr(client, "_inner", client)._connections._pool
    return any(connection.is_usable for connection in pool.channels[endpoint].connections)


def test_write_fails_over_after_idle_disconnect(connect):
    with api_server() as first, api_server() as second:
        client = connect([first.endpoint, second.endpoint])
        client.put("a", "1")
        connect(second.endpoint).put("a", "1")  # the two servers share no data, so replicate the write by hand
        block_until(lambda: is_connected(client, first.endpoint))
        first.stop()
        block_until(lambda: not is_connected(client, first.endpoint))
        client.put("a", "2")
        assert (first.proposed_writes, second.proposed_writes) == (1, 2)


def test_reconnects_after_server_restart(connect, server):
    client = connect(server.endpoint, timeout=WAIT_S)
    client.put("a", "1")
    block_until(lambda: is_connected(client, server.endpoint))
    server.stop()
    block_until(lambda: not is_connected(client, server.endpoint))
    with pytest.raises(Unavailable):
        client.put("a", "2", timeout=0.2)
    server.start()
    client.put("a", "3")
    assert server.proposed_writes == 2


def test_errors_about_the_request_or_a_resource_limit_are_not_retried(connect):
    cases = [
        (StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests", ResourceExhausted),
        (StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded", ResourceExhausted),
        (StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted", Compacted),
        (StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision", FutureRevision),
        (StatusCode.UNIMPLEMENTED, "", Unsupported),
    ]
    for code, text, kind in cases:
        with scripted_server(Reject(code, text)) as first, scripted_server(PUT_OK) as second:
            for operation in (lambda client: client.put("a", "1"), lambda client: client.get("a")):
                with pytest.raises(kind) as error:
                    operation(connect([first.endpoint, second.endpoint]))
                assert type(error.value) is kind
                assert error.value.message == text
        assert (len(first.calls), second.calls) == (2, [])


def test_request_above_grpc_size_limit_is_rejected(connect, server):
    with pytest.raises(ResourceExhausted):
        connect(server.endpoint).put("a", b"x" * 3_000_000)
    assert server.proposed_writes == 0


def test_require_leader_metadata(connect):
    with scripted_server(RANGE_OK) as first:
        client = connect(first.endpoint)
        client.get("a")
        client.get("a", serializable=True)
        client.put("a", "1")
    # With the metadata key "hasleader", an etcd client asks the server to fail the call if it has no leader.
    assert ["hasleader" in metadata for metadata in first.metadata] == [True, False, True]


async def test_status_reports_errors_per_endpoint(server):
    with (
        scripted_server(Hang()) as stalled,
        scripted_server(Respond(b"\xff")) as malformed,
        unused_endpoint() as unreachable,
    ):
        async with AsyncClient([stalled.endpoint, unreachable, malformed.endpoint, server.endpoint]) as client:
            statuses = await client.status()
    assert [status.endpoint for status in statuses] == list(client.endpoints)
    assert [type(status.error) for status in statuses] == [DeadlineExceeded, Unavailable, ServerFailed, type(None)]
    assert statuses[-1].member_id == 1


def test_closed_client_sends_nothing(connect, server):
    client = connect(server.endpoint)
    client.put("a", "1")
    client.close()
    client.close()
    for operation in (lambda: client.put("a", "2"), lambda: client.get("a"), client.status, client.members):
        with pytest.raises(ClientClosed):
            operation()
    assert (server.proposed_writes, server.replica.read_index_requests) == (1, 0)
