"""What both clients do alike, and what the server notices of it."""

import pytest
from kvclient import (
    Compacted,
    Compare,
    EndpointStatus,
    FutureRevision,
    Get,
    InvalidArgument,
    Member,
    Put,
    RangeResult,
    TxnResult,
)
from kvproto.command_pb2 import Entry, PublishMember

from kvstore.api import ConfiguredMember


@pytest.fixture
def client(connect, server):
    return connect(server.endpoint)


def test_a_transaction_without_writes_costs_no_write(client, server):
    assert client.txn().commit() == TxnResult(succeeded=True, results=(), revision=1)
    assert client.txn().then(Get("a")).commit().results == (RangeResult((), count=0, more=False, revision=1),)
    assert server.writes == 0


def test_linearizable_unless_serializable(client, server):
    client.get("a")
    client.get_prefix("a")
    client.range("a", None)
    assert server.replica.confirmations == 3
    client.get("a", serializable=True)
    client.get_prefix("a", serializable=True)
    client.range("a", None, serializable=True)
    assert server.replica.confirmations == 3


def test_without_a_quorum_serializable_reads_still_work(client, server):
    client.put("a", "1")
    server.pause()
    server.replica.leads = False
    assert client.get("a", serializable=True).value == b"1"
    assert client.status()[0].leader == 0


def test_status_is_of_every_endpoint(connect, server):
    with connect([server.endpoint]) as client:
        client.put("a", "1")
        (status,) = client.status()
    assert status == EndpointStatus(
        endpoint=server.endpoint,
        member_id=1,
        leader=1,
        ballot_round=7,
        decided=1,
        applied=1,
        size_bytes=status.size_bytes,
        version="3.4.0",
        revision=2,
    )
    assert status.size_bytes > 0


def test_members(client, server):
    def publish() -> None:
        server.replica.members.append(ConfiguredMember(node_id=2, peer_address="10.0.0.2:2380"))
        member = PublishMember(node_id=1, name="one", client_urls=["http://127.0.0.1:2379"])
        server.replica.apply(Entry(publish_member=member))

    server.loop.call(publish)
    one, two = client.members()
    assert one == Member(1, "one", ("http://127.0.0.1:2380",), ("http://127.0.0.1:2379",), is_learner=False)
    assert (two.member_id, two.client_urls) == (2, ())


def test_refusals_keep_the_servers_words(client, server):
    cases = [
        (lambda: client.put("", "1"), InvalidArgument, "etcdserver: key is not provided"),
        (lambda: client.get(""), InvalidArgument, "etcdserver: key is not provided"),
        (lambda: client.delete(""), InvalidArgument, "etcdserver: key is not provided"),
        (
            lambda: client.get("a", revision=9),
            FutureRevision,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (lambda: client.put("a", b"x" * 1_600_000), InvalidArgument, "etcdserver: request is too large"),
        (
            lambda: client.txn().then(Put("a", "1"), Put("a", "2")).commit(),
            InvalidArgument,
            "etcdserver: duplicate key given in txn request",
        ),
        (
            lambda: client.txn().then(*(Get(str(number)) for number in range(129))).commit(),
            InvalidArgument,
            "etcdserver: too many operations in txn request",
        ),
    ]
    for act, kind, text in cases:
        with pytest.raises(kind) as refused:
            act()
        assert type(refused.value) is kind
        assert (refused.value.message, refused.value.endpoint) == (text, server.endpoint)
    assert not issubclass(FutureRevision, Compacted)
    assert server.writes == 0


@pytest.mark.parametrize(
    ("act", "kind"),
    [
        (lambda client: client.put(1, "1"), TypeError),
        (lambda client: client.put("a", None), TypeError),
        (lambda client: client.get("a", revision="1"), TypeError),
        (lambda client: client.get("a", revision=2**63), ValueError),
        (lambda client: client.get("a", timeout=0), ValueError),
        (lambda client: client.get("a", timeout=float("nan")), ValueError),
        (lambda client: client.put("a", "1", timeout=float("inf")), ValueError),
        (lambda client: client.status(timeout=-1), ValueError),
        (lambda client: client.range("a", ""), ValueError),
        (lambda client: client.range("a", b"\0"), ValueError),
        (lambda client: client.delete_range("a", ""), ValueError),
        (lambda client: client.txn().when(True), TypeError),
        (lambda client: client.txn().then("put"), TypeError),
        (lambda client: client.txn().when(Compare.mod("a") == 2**63).commit(), ValueError),
    ],
)
def test_wrong_arguments_are_pythons_errors_and_nothing_is_sent(client, server, act, kind):
    with pytest.raises(kind):
        act(client)
    assert (server.writes, server.replica.confirmations) == (0, 0)
