"""No message on a session stream can stop a node (invariant: Total apply). Runs against complete nodes over gRPC."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from queue import SimpleQueue
from random import Random

import grpc
import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from kvclient import Client
from kvclient._session.pipeline import STREAM_METHOD
from kvproto.session_pb2 import ClientBatch, Open, ServerBatch

from kvstore.testing.cluster import InProcessCluster
from tests.waiting import WAIT_S

NUMBERS = (0, 1, 2, 3, 4, 5, 4097, -1, 2**31 - 1, -(2**63), 2**63 - 2, 2**63 - 1, 2**63, 2**64 - 2, 2**64 - 1)
KEYS = (b"a", b"a", b"b", b"c", b"\0", b"\xff", b"")


def randomize(message: Message, rng: Random, depth: int = 4) -> None:
    """Set random fields to boundary values, and sometimes add deeply nested unknown fields."""
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if field.name != "key" and rng.random() < 0.6:
            continue
        current = getattr(message, field.name)
        repeated = hasattr(current, "append")
        if field.message_type is not None:
            if depth:
                randomize(current.add() if repeated else current, rng, depth - 1)
            continue
        value = rng.choice(KEYS if field.type == FieldDescriptor.TYPE_BYTES else NUMBERS)
        with suppress(TypeError, ValueError):  # the value does not fit the field
            if repeated:
                current.append(value)
            else:
                setattr(message, field.name, bool(value) if isinstance(current, bool) else value)
    if rng.random() < 0.03:
        groups = rng.randrange(94, 100)  # protobuf stops parsing at 100 levels
        message.MergeFromString(b"\xa3\x06" * groups + b"\xa4\x06" * groups)


def random_batch(rng: Random, session: int) -> bytes:
    """Build a batch that usually passes the first checks, so that it reaches the replica."""
    if rng.random() < 0.03:
        return rng.randbytes(20)
    batch = ClientBatch(unanswered_from=abs(rng.choice(NUMBERS)))
    for _ in range(rng.randrange(4)):
        sequence = abs(rng.choice(NUMBERS)) if rng.random() < 0.2 else rng.randrange(1, 12)
        entry = batch.entries.add(session=session, sequence=sequence)
        if rng.random() < 0.4:
            entry.put_batch.keys.extend(rng.choices(KEYS, k=rng.randrange(1, 5)))
            entry.put_batch.values.extend(entry.put_batch.keys)
        else:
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
        assert call.code() is not grpc.StatusCode.INTERNAL or "unmarshalling" in call.details()


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    """Three nodes; teardown raises if one of them has failed."""
    with InProcessCluster(election_timeout_ms=1000) as cluster:
        yield cluster


@pytest.mark.parametrize("rounds", [3, pytest.param(40, marks=pytest.mark.slow)])
def test_random_session_messages_leave_every_node_serving(cluster: InProcessCluster, rounds: int) -> None:
    rng = Random(rounds)
    sessions: list[Open] = []
    with ExitStack() as stack:
        channels = [stack.enter_context(grpc.insecure_channel(endpoint)) for endpoint in cluster.endpoints]
        for _ in range(rounds):
            with ExitStack() as cleanup:
                for _ in range(10):
                    fuzz_stream(rng.choice(channels), rng, sessions, cleanup)
            cluster.wait_serving()
    assert sessions
    for endpoint in cluster.endpoints:
        with Client(endpoint, pipelined=False, timeout=WAIT_S) as client:
            client.put("key", endpoint)
            assert client.get("key").value == endpoint.encode()
