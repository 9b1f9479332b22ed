"""etcdctl prints the same output against any kvstore node as against etcd."""

import json

import pytest

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.etcdctl import Etcdctl

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcdctl")]


@pytest.fixture(params=[1, 2, 3], ids="node {}".format)
def etcdctl(request: pytest.FixtureRequest, shared_cluster: LocalCluster) -> Etcdctl:
    """An etcdctl for one node of an emptied cluster."""
    etcdctl = Etcdctl(shared_cluster.endpoint(request.param))
    etcdctl("del", "", "--prefix")
    return etcdctl


def parse_fields(text: str) -> dict[str, str]:
    """Parse the `"Name" : value` lines that `-w fields` prints."""
    pairs = (line.split(" : ", maxsplit=1) for line in text.splitlines() if line)
    return {name.strip('"'): value for name, value in pairs}


@pytest.mark.smoke("etcdctl")
def test_put(etcdctl: Etcdctl) -> None:
    assert etcdctl("put", "key", "old") == "OK\n"
    assert etcdctl("put", "key", "new", "--prev-kv") == "OK\nkey\nold\n"
    assert etcdctl("put", "key", stdin="from standard input") == "OK\n"
    assert etcdctl("get", "key", "--print-value-only") == "from standard input\n"
    assert etcdctl("put", "key", "--ignore-value") == "OK\n"
    assert etcdctl("get", "key", "--print-value-only") == "from standard input\n"


def test_get_one(etcdctl: Etcdctl) -> None:
    etcdctl("put", "key", "value")

    assert etcdctl("get", "key") == "key\nvalue\n"
    assert etcdctl("get", "key", "--consistency=l") == "key\nvalue\n"
    assert etcdctl("get", "key", "--consistency=s") == "key\nvalue\n"
    assert etcdctl("get", "key", "--hex") == "\\x6b\\x65\\x79\n\\x76\\x61\\x6c\\x75\\x65\n"
    assert etcdctl("get", "absent") == ""


def test_get_many(etcdctl: Etcdctl) -> None:
    for key, value in (("a1", "z"), ("a2", "y"), ("a3", "x"), ("b", "w")):
        etcdctl("put", key, value)
    etcdctl("put", "a1", "v")

    assert etcdctl("get", "a", "--prefix") == "a1\nv\na2\ny\na3\nx\n"
    assert etcdctl("get", "a", "--prefix", "--limit=2") == "a1\nv\na2\ny\n"
    assert etcdctl("get", "a", "--prefix", "--keys-only") == "a1\n\na2\n\na3\n\n"
    assert etcdctl("get", "a", "--prefix", "--print-value-only") == "v\ny\nx\n"
    assert etcdctl("get", "a1", "a3") == "a1\nv\na2\ny\n"
    assert etcdctl("get", "a2", "--from-key") == "a2\ny\na3\nx\nb\nw\n"
    assert etcdctl("get", "", "--prefix", "--keys-only") == "a1\n\na2\n\na3\n\nb\n\n"


@pytest.mark.parametrize(
    ("target", "ascending"),
    [
        ("KEY", "a1 a2 a3"),
        ("CREATE", "a3 a1 a2"),
        ("MODIFY", "a1 a2 a3"),
        ("VALUE", "a2 a3 a1"),
        ("VERSION", "a1 a2 a3"),
    ],
)
def test_get_sorted(etcdctl: Etcdctl, target: str, ascending: str) -> None:
    """The keys are created in the order a3, a1, a2. Then a1 is modified once, a2 twice and a3 three times."""
    for key in ("a3", "a1", "a2"):
        etcdctl("put", key, "first")
    etcdctl("put", "a1", "w")
    for value in ("first", "u"):
        etcdctl("put", "a2", value)
    for value in ("first", "first", "v"):
        etcdctl("put", "a3", value)

    def keys(*flags: str) -> list[str]:
        return etcdctl("get", "a", "--prefix", "--keys-only", f"--sort-by={target}", *flags).split()

    assert keys() == ascending.split()
    assert keys("--order=ASCEND") == ascending.split()
    assert keys("--order=DESCEND") == ascending.split()[::-1]


def test_get_at_revision(etcdctl: Etcdctl) -> None:
    etcdctl("put", "key", "old")
    revision = parse_fields(etcdctl("get", "key", "-w", "fields"))["ModRevision"]
    etcdctl("put", "key", "new")
    etcdctl("put", "key2", "later")

    assert etcdctl("get", "key", f"--rev={revision}") == "key\nold\n"
    assert etcdctl("get", "key", "--prefix", f"--rev={revision}") == "key\nold\n"
    assert etcdctl("get", "key") == "key\nnew\n"


def test_get_output_formats(etcdctl: Etcdctl) -> None:
    etcdctl("put", "key", "old")
    etcdctl("put", "key", "value")

    as_json = json.loads(etcdctl("get", "key", "-w", "json"))
    (kv,) = as_json["kvs"]
    assert (kv["key"], kv["value"], kv["version"]) == ("a2V5", "dmFsdWU=", 2)  # "key" and "value" in base64
    assert kv["mod_revision"] == kv["create_revision"] + 1 == as_json["header"]["revision"]
    assert as_json["count"] == 1
    assert set(as_json["header"]) == {"cluster_id", "member_id", "revision", "raft_term"}  # JSON omits zero fields

    as_fields = parse_fields(etcdctl("get", "key", "-w", "fields"))
    assert as_fields["Key"] == '"key"'
    assert as_fields["Value"] == '"value"'
    assert as_fields["ModRevision"] == str(kv["mod_revision"])
    assert (as_fields["More"], as_fields["Count"], as_fields["Lease"]) == ("false", "1", "0")

    limited = json.loads(etcdctl("get", "", "--prefix", "--limit=1", "-w", "json"))
    assert limited["count"] == 1
    assert "more" not in limited
    etcdctl("put", "another", "value")
    limited = json.loads(etcdctl("get", "", "--prefix", "--limit=1", "-w", "json"))
    assert (limited["count"], limited["more"]) == (2, True)  # the count ignores the limit


def test_del(etcdctl: Etcdctl) -> None:
    for key in ("a1", "a2", "a3", "b1", "b2", "c"):
        etcdctl("put", key, f"value of {key}")

    assert etcdctl("del", "a1") == "1\n"
    assert etcdctl("del", "a1") == "0\n"
    assert etcdctl("del", "a", "--prefix", "--prev-kv") == "2\na2\nvalue of a2\na3\nvalue of a3\n"
    assert etcdctl("del", "b1", "b2") == "1\n"
    assert etcdctl("del", "b", "--from-key") == "2\n"
    assert etcdctl("get", "", "--prefix") == ""


@pytest.mark.smoke("etcdctl")
def test_txn(etcdctl: Etcdctl) -> None:
    """The input has three sections, each ended by a blank line: comparisons, success and failure operations."""
    etcdctl("put", "key", "value")
    text = 'value("key") = "value"\nversion("key") = "1"\n\nput key swapped\nget key\n\nput key failed\n\n'

    assert etcdctl("txn", stdin=text) == "SUCCESS\n\nOK\n\nkey\nswapped\n"
    assert etcdctl("txn", stdin=text) == "FAILURE\n\nOK\n"
    assert etcdctl("get", "key") == "key\nfailed\n"
    output = etcdctl("txn", "-i", stdin='mod("key") > "0"\ncreate("absent") = "0"\n\ndel key\n\n\n')
    assert output.startswith("compares:\n")
    assert output.endswith("SUCCESS\n\n1\n")
    assert etcdctl("get", "key") == ""


@pytest.mark.smoke("etcdctl")
def test_error_messages_match_etcd(etcdctl: Etcdctl) -> None:
    """etcd's clients recognize errors by their exact text."""
    for arguments, message in [
        (("put", "", "value"), "key is not provided"),
        (("get", ""), "key is not provided"),
        (("put", "absent", "--ignore-value"), "key not found"),
        (("put", "--lease=123", "key", "value"), "requested lease not found"),
        (("get", "key", "--rev=99999999"), "mvcc: required revision is a future revision"),
    ]:
        assert etcdctl(*arguments, fails=True) == f"Error: etcdserver: {message}"
    error = etcdctl("txn", stdin="\nput key 1\nput key 2\n\n\n", fails=True)
    assert error == "Error: etcdserver: duplicate key given in txn request"
    assert etcdctl("get", "", "--prefix") == ""


def test_endpoint_status(etcdctl: Etcdctl, shared_cluster: LocalCluster) -> None:
    leader = shared_cluster.wait_settled()

    (own,) = json.loads(etcdctl("endpoint", "status", "-w", "json"))
    status = own["Status"]
    assert status["leader"] == leader
    assert status["version"] == "3.6.0"
    assert status["dbSize"] >= status["dbSizeInUse"] > 0
    assert status["raftIndex"] >= status["raftAppliedIndex"] > 0

    nodes = json.loads(etcdctl("endpoint", "status", "--cluster", "-w", "json"))
    assert [node["Endpoint"] for node in nodes] == [f"http://{endpoint}" for endpoint in shared_cluster.endpoints]
    assert [node["Status"]["header"]["member_id"] for node in nodes] == [1, 2, 3]
    assert {node["Status"]["leader"] for node in nodes} == {leader}

    table = etcdctl("endpoint", "status", "--cluster", "-w", "table")
    assert "IS LEADER" in table
    assert table.count(" true ") == 1
    assert all(endpoint in table for endpoint in shared_cluster.endpoints)
    is_leader_column = 4
    simple = etcdctl("endpoint", "status", "--cluster").splitlines()
    assert [line.split(", ")[is_leader_column] for line in simple] == [str(i == leader).lower() for i in (1, 2, 3)]


def test_endpoint_health(etcdctl: Etcdctl, shared_cluster: LocalCluster) -> None:
    nodes = json.loads(etcdctl("endpoint", "health", "--cluster", "-w", "json"))

    assert {node["endpoint"] for node in nodes} == {f"http://{endpoint}" for endpoint in shared_cluster.endpoints}
    assert all(node["health"] for node in nodes)
    assert "HEALTH" in etcdctl("endpoint", "health", "-w", "table")


def test_member_list(etcdctl: Etcdctl, shared_cluster: LocalCluster) -> None:
    assert etcdctl("member", "list").splitlines() == [
        f"{i}, started, node{i}, http://{shared_cluster.peer_address(i)}, http://{shared_cluster.endpoint(i)}, false"
        for i in shared_cluster.node_ids
    ]
    assert "STATUS" in etcdctl("member", "list", "-w", "table")
    members = json.loads(etcdctl("member", "list", "-w", "json"))["members"]
    assert [member["ID"] for member in members] == [1, 2, 3]


def test_read_your_writes_across_endpoints(shared_cluster: LocalCluster) -> None:
    etcdctl = Etcdctl(*shared_cluster.endpoints)
    for number in range(5):
        assert etcdctl("put", "key", str(number)) == "OK\n"
        assert etcdctl("get", "key", "--print-value-only") == f"{number}\n"


@pytest.mark.smoke("etcdctl")
def test_watch_sees_writes_to_another_node(shared_cluster: LocalCluster) -> None:
    watcher, writer = map(Etcdctl, shared_cluster.endpoints[:2])
    with watcher.stream("watch", "w", "--prefix", "--rev=1", "--prev-kv") as read_line:
        for arguments in (("put", "w1", "v1"), ("put", "other", "v"), ("put", "w1", "v2"), ("del", "w1")):
            writer(*arguments)
        lines = [read_line().rstrip("\n") for _ in range(13)]
    assert lines == ["PUT", "w1", "v1", "PUT", "w1", "v1", "w1", "v2", "DELETE", "w1", "v2", "w1", ""]
