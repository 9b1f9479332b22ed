"""No message on a session stream can stop a node. Runs against complete nodes over gRPC.

A *session stream* is the RPC over which the Python client pipelines requests. Its writes carry a session id and a
sequence number, so that retries are applied once.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from queue import SimpleQueue
from random import Random

import grpc
import pytest
from kvclient import Client
from kvclient._connection.session.driver import STREAM_METHOD
from kvproto.session_pb2 import ClientBatch, Open, ServerBatch

from kvstore.net.tls.authority import ensure_certificates
from tests.fuzzing import KEYS, NUMBERS, randomize
from tests.seeds import fresh
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


def random_batch(rng: Random, session: int) -> bytes:
    """Build a batch that usually passes the server's input validation, so that it reaches the replica."""
    if rng.random() < 0.03:
        return rng.randbytes(20)
    # The client claims to have the responses below this sequence number. `NUMBERS` holds small and extreme integers.
    batch = ClientBatch(acknowledged_below=abs(rng.choice(NUMBERS)))
    for _ in range(rng.randrange(4)):
        sequence = abs(rng.choice(NUMBERS)) if rng.random() < 0.2 else rng.randrange(1, 12)
        entry = batch.entries.add(session=session, sequence=sequence)
        if rng.random() < 0.4:
            entry.put_batch.keys.extend(rng.choices(KEYS, k=rng.randrange(1, 5)))
            entry.put_batch.values.extend(entry.put_batch.keys)
        else:
            # Usually fill in a key-value request, and occasionally any fields of the entry.
            randomize(rng.choice([entry.put, entry.delete_range, entry.txn] * 5 + [entry]), rng)
    randomize(batch if rng.random() < 0.1 else batch.reads.add(), rng)
    return batch.SerializeToString()


def fuzz_stream(channel: grpc.Channel, rng: Random, sessions: list[Open], cleanup: ExitStack) -> None:
    """Open, resume or forge a session and send it random batches; the stream may be left open."""
    request = rng.choice([Open(), Open(), Open(session=rng.randrange(1, 6)), *sessions[-2:]])
    outgoing: SimpleQueue[bytes | None] = SimpleQueue()
    outgoing.put(ClientBatch(open=request).SerializeToString())
    call = channel.stream_stream(STREAM_METHOD, None, ServerBatch.FromString)(iter(outgoing.get, None), timeout=WAIT_S)
    cleanup.callback(call.cancel)
    cleanup.callback(outgoing.put, None)
    try:
        first = next(call)
        sessions.append(
            Open(session=first.opened.session, token=first.opened.token, cluster_id=first.header.cluster_id)
        )
        for _ in range(rng.randrange(4)):
            outgoing.put(random_batch(rng, first.opened.session))
        if rng.random() < 0.7:
            outgoing.put(None)
            list(call)
    except grpc.RpcError:
        assert call.code() is not grpc.StatusCode.DEADLINE_EXCEEDED, "a half-closed stream did not end"
        # INTERNAL is allowed only for bytes that are not a valid message.
        assert call.code() is not grpc.StatusCode.INTERNAL or "unmarshalling" in call.details()


def connect(cluster: InProcessCluster) -> list[grpc.Channel]:
    """Connect to each node. In a secured cluster, do so as a new user who may use only some of the keys."""
    if cluster.certs is None:
        return list(map(grpc.insecure_channel, cluster.endpoints))
    with Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as root:
        root.auth.add_user("app", None)
        root.auth.add_role("app")
        root.auth.grant_role("app", "app")
        root.auth.grant_permission("app", "readwrite", "a", prefix=True)
    app = ensure_certificates(cluster.certs.path, nodes=[], users=["app"]).client("app")
    tls = grpc.ssl_channel_credentials(*(path.read_bytes() for path in (cluster.certs.ca.cert, app.key, app.cert)))
    return [grpc.secure_channel(endpoint, tls) for endpoint in cluster.endpoints]


@pytest.fixture(params=["insecure", pytest.param("secure", marks=pytest.mark.slow)])
def cluster(request) -> Iterator[InProcessCluster]:
    """Three nodes; teardown raises if one of them has failed."""
    with InProcessCluster(election_timeout_ms=1000, secure=request.param == "secure") as cluster:
        yield cluster


@pytest.mark.long
@pytest.mark.parametrize(("seed", "rounds"), [(3, 3), (40, 40), fresh("fuzzers", 40)])
def test_random_session_messages_leave_every_node_serving(cluster: InProcessCluster, seed: int, rounds: int) -> None:
    rng = Random(seed)
    sessions: list[Open] = []
    with ExitStack() as stack:
        channels = list(map(stack.enter_context, connect(cluster)))
        for _ in range(rounds):
            with ExitStack() as cleanup:
                for _ in range(10):
                    fuzz_stream(rng.choice(channels), rng, sessions, cleanup)
            cluster.wait_settled()
    assert sessions
    for endpoint in cluster.endpoints:
        with Client(endpoint, exactly_once=False, timeout=WAIT_S, **cluster.client_options) as client:
            assert cluster.certs is None or client.get("b") is None  # the fuzzing user may not write it
            client.put("key", endpoint)
            assert client.get("key").value == endpoint.encode()
