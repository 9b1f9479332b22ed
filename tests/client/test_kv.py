"""Key-value semantics of both clients against kvstore, and of the asyncio client against etcd."""

import pytest
from kvclient import Compare, Delete, Get, Put
from kvclient.types import DeleteResult, KeyValue, PutResult, RangeResult, TxnResult

from tests.client.clients import client_factory


def key_value(key: bytes, value: bytes, created: int, modified: int | None = None, version: int = 1) -> KeyValue:
    return KeyValue(key, value, created, modified or created, version, lease=0)


@pytest.fixture(
    params=[
        "sync",
        "async",
        pytest.param("async-etcd", marks=[pytest.mark.needs("etcd"), pytest.mark.release("parity")]),
    ]
)
def client(request):
    kind, _, etcd = request.param.partition("-")
    server = request.getfixturevalue("real_etcd" if etcd else "server")
    with client_factory(kind) as connect:
        yield connect(server.endpoint(1) if etcd else server.endpoint)


def test_put_and_get(client):
    assert client.put("a", "1") == PutResult(revision=2)
    assert client.put("a", "2") == PutResult(revision=3)

    assert client.get("a") == key_value(b"a", b"2", created=2, modified=3, version=2)
    assert client.get("a", revision=2) == key_value(b"a", b"1", created=2)
    assert client.get("b") is None


def test_str_and_bytes_encoding(client):
    every_byte = bytes(range(256))
    client.put("schlüssel", "wert ☃")
    client.put(every_byte, every_byte[::-1])
    client.put("caf\udce9", bytearray(b"latin-1"))  # the surrogate escape stands for the byte 0xe9

    assert client.get("schlüssel".encode()).value == "wert ☃".encode()
    assert client.get(every_byte).value == every_byte[::-1]
    assert client.get(b"caf\xe9").value == b"latin-1"
    assert client.get("schlüssel").key == "schlüssel".encode()


def test_empty_value(client):
    client.put("a", "")
    assert client.get("a") == key_value(b"a", b"", created=2)


def test_ranges(client):
    for number, key in enumerate((b"a", b"b", b"b\0", b"c", b"\xff")):
        client.put(key, str(number))
    a, b, b_nul, c, last = (
        key_value(key, b"%d" % number, created=number + 2)
        for number, key in enumerate((b"a", b"b", b"b\0", b"c", b"\xff"))
    )

    assert client.range("a", "c") == RangeResult((a, b, b_nul), count=3, more=False, revision=6)
    assert client.range("b", None).kvs == (b, b_nul, c, last)
    assert client.range("", None).kvs == (a, b, b_nul, c, last)
    assert client.range("b", "b").kvs == ()
    assert client.range("c", "a") == RangeResult((), count=0, more=False, revision=6)
    assert client.range("a", None, limit=2) == RangeResult((a, b), count=5, more=True, revision=6)
    assert client.range("a", None, descending=True, limit=1).kvs == (last,)
    assert client.range("a", "c", keys_only=True).kvs[0] == key_value(b"a", b"", created=2)
    assert client.range("a", "c", count_only=True) == RangeResult((), count=3, more=False, revision=6)
    assert client.range("a", None, revision=3).kvs == (a, b)
    assert [item.key for item in client.range("a", "c")] == [b"a", b"b", b"b\0"]


def test_prefixes(client):
    for key in (b"user/1", b"user/2", b"user0", b"\xff", b"\xff\xff1"):
        client.put(key, "")

    def keys(prefix, **options):
        return [item.key for item in client.get(prefix, prefix=True, **options)]

    assert keys("user/") == [b"user/1", b"user/2"]
    assert keys("user/", descending=True, limit=1) == [b"user/2"]
    assert keys("user/", revision=2) == [b"user/1"]
    assert keys(b"\xff") == [b"\xff", b"\xff\xff1"]
    assert keys(b"\xff\xff") == [b"\xff\xff1"]
    assert keys("") == [b"user/1", b"user/2", b"user0", b"\xff", b"\xff\xff1"]
    assert keys("missing") == []
    assert client.get("user/", prefix=True, count_only=True).count == 2
    assert client.get("user/", prefix=True, keys_only=True).kvs[0].value == b""


def test_deletes(client):
    for key in ("a", "b", "c/1", "c/2", "d", "e"):
        client.put(key, "")

    assert client.delete("a") == DeleteResult(deleted=1, revision=8)
    assert client.delete("a") == DeleteResult(deleted=0, revision=8)
    assert client.delete("c/", prefix=True) == DeleteResult(deleted=2, revision=9)
    assert client.delete_range("b", "d") == DeleteResult(deleted=1, revision=10)
    assert client.delete_range("e", None) == DeleteResult(deleted=1, revision=11)
    assert [item.key for item in client.get("", prefix=True)] == [b"d"]
    assert client.delete("", prefix=True).deleted == 1


def test_compare_and_swap(client):
    assert client.compare_and_swap("a", None, "1") is True
    assert client.compare_and_swap("a", None, "2") is False
    assert client.compare_and_swap("a", "1", "2") is True
    assert client.compare_and_swap("a", "1", "3") is False
    assert client.compare_and_swap("b", "", "1") is False, "a missing key does not match an empty value"
    assert client.get("a").value == b"2"
    assert client.get("b") is None


def test_transaction_runs_one_branch_at_one_revision(client):
    client.put("a", "1")

    result = (
        client.txn()
        .when(Compare.value("a") == "1", Compare.absent("b"))
        .then(Put("b", "2"), Get("b"), Delete("a"), Get("", prefix=True))
        .otherwise(Get("a"))
        .commit()
    )
    b = key_value(b"b", b"2", created=3)
    assert result == TxnResult(
        succeeded=True,
        results=(
            PutResult(revision=3),
            RangeResult((b,), count=1, more=False, revision=3),
            DeleteResult(deleted=1, revision=3),
            RangeResult((b,), count=1, more=False, revision=3),
        ),
        revision=3,
    )

    result = client.txn().when(Compare.exists("a")).then(Put("a", "3")).otherwise(Delete("", prefix=True)).commit()
    assert (result.succeeded, result.results) == (False, (DeleteResult(deleted=1, revision=4),))


def test_comparisons(client):
    client.put("a", "1")
    cases = [
        (Compare.value("a") == "1", True),
        (Compare.value("a") != "1", False),
        (Compare.value("a") > "0", True),
        (Compare.value("a") < b"1", False),
        (Compare.version("a") == 1, True),
        (Compare.create("a") > 1, True),
        (Compare.mod("a") < 3, True),
        (Compare.mod("a") != 2, False),
        (Compare.lease("a") == 0, True),
        (Compare.exists("a"), True),
        (Compare.absent("a"), False),
        (Compare.value("b") != "1", False),
        (Compare.version("b") == 0, True),
        (Compare.absent("b"), True),
    ]
    for comparison, expected in cases:
        assert client.txn().when(comparison).commit().succeeded is expected, comparison


def test_invalid_default_timeout(connect):
    with pytest.raises(ValueError, match="timeout must be greater than 0"):
        connect("127.0.0.1:2379", timeout=0)


def test_endpoints_accept_string_or_list(connect):
    assert connect("a:1,b:2").endpoints == ("a:1", "b:2")
    assert connect(["a:1", "http://b"]).endpoints == ("a:1", "b:2379")
    with pytest.raises(ValueError, match="no endpoint"):
        connect("")


@pytest.mark.slow
def test_scan_reads_a_single_revision(client):
    for start in range(0, 1000, 100):
        client.txn().then(*(Put(f"k/{number:04}", b"x" * 3000) for number in range(start, start + 100))).commit()
    keys = []
    for kv in client.scan("k/"):
        if not keys:
            client.delete("k/", prefix=True)
            client.put("k/9999", "too late")
        keys.append(kv.key)
    assert keys == [b"k/%04d" % number for number in range(1000)]
    assert [kv.key for kv in client.scan("k/")] == [b"k/9999"]
    assert [kv.value for kv in client.scan("", keys_only=True)] == [b""]
    assert list(client.scan("missing")) == []
