"""The same membership procedures give the same responses and errors with `kvstore-etcd` as with etcd.

`kvstore-etcd` runs a kvstore node with etcd's flags and environment variables.
"""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from tests.e2e.etcdctl import Etcdctl
from tests.e2e.nodes import ETCD_COMPATIBLE_COMMAND, Node, unstarted_nodes
from tests.waiting import block_until

pytestmark = pytest.mark.e2e

UNKNOWN_ID = 99

with_both_programs = pytest.mark.parametrize(
    "program",
    [
        ETCD_COMPATIBLE_COMMAND,
        pytest.param(("etcd",), marks=[pytest.mark.needs("etcd"), pytest.mark.release("parity")]),
    ],
    ids=["kvstore", "etcd"],
)


def start_first_member(program: Sequence[str], node: Node) -> None:
    url = f"http://{node.peer_address}"
    node.start_with_etcd_flags(
        program, ETCD_NAME="b", ETCD_INITIAL_CLUSTER=f"b={url}", ETCD_INITIAL_ADVERTISE_PEER_URLS=url
    )
    wait_started(node, "b")


def wait_started(node: Node, *names: str) -> None:
    node.wait_health_response('"health":"true"', path="/health")
    block_until(lambda: {member.name for member in node.member_rpc("List").members} == set(names))


def add_member(member: Node, name: str, node: Node) -> dict[str, str]:
    """Run `etcdctl member add`, and return the environment that it prints for the new member."""
    output = Etcdctl(member.client_address)("member", "add", name, f"--peer-urls=http://{node.peer_address}")
    return dict(re.findall(r'(ETCD_\w+)="(.*)"', output))


def normalize(value: Any) -> Any:
    """Mask the values that differ between clusters, and sort lists, which are ordered by member id.

    The revision is dropped, because etcd has none in the header of a member list.
    """
    if isinstance(value, list):
        return sorted(map(normalize, value), key=str)
    if isinstance(value, dict):
        masked = ("ID", "cluster_id", "member_id", "raft_term")
        return {
            key: "set" if key in masked else normalize(item) for key, item in sorted(value.items()) if key != "revision"
        }
    return value


def run_requests(node: Node, protocol: str) -> list[Any]:
    """Send valid and invalid changes to a single-node cluster, and return the outcomes."""
    outcomes = []

    def send(verb: str, **fields: Any) -> Any:
        # etcd responds to a change before its Raft node learns that the change is applied, and until then Raft silently
        # drops the next one. By the time a later write completes, Raft has learned it.
        node.put_test_key(verb)
        if protocol == "json":
            status, _, body = node.http(f"/v3/cluster/member/{verb.lower()}", json.dumps(fields)).partition(" ")
            assert body.startswith("{"), f"{verb} {fields}: {node.command} answered {status!r} {body!r}"
            response = json.loads(body)
            response.pop("error", None)  # a copy of the message, which some etcd builds omit
        else:
            try:
                status, response = (
                    "OK",
                    MessageToDict(node.member_rpc(verb, **fields), preserving_proto_field_name=True),
                )
            except grpc.RpcError as error:
                status, response = error.code().name, error.details()
        outcomes.append((protocol, verb, status, normalize(response)))
        return response

    # etcd computes a member id from the URL and the time in seconds. Separate URLs per protocol avoid a repeated id.
    own, host = f"http://{node.peer_address}", "127.0.0.2" if protocol == "json" else "127.0.0.3"
    taken, free, other = (f"http://{host}:{port}" for port in (1, 2, 3))
    first_member_id = int(send("List")["members"][0]["ID"])
    for urls in ([], ["no scheme"], ["http://no-port"], [f"{free}/path"], [own]):
        send("Add", peerURLs=urls, isLearner=True)
    learner = int(send("Add", peerURLs=[taken], isLearner=True)["member"]["ID"])
    for member in (first_member_id, learner, UNKNOWN_ID):
        send("Promote", ID=member)
    # No learner is updated, because etcd then lists it as a voter.
    for member, url in ((first_member_id, taken), (first_member_id, free), (first_member_id, own), (UNKNOWN_ID, other)):
        send("Update", ID=member, peerURLs=[url])
    send("Remove", ID=learner)
    error = send("Remove", ID=first_member_id)
    # Compare only the text of this error, because etcd gives it the generic status code UNKNOWN.
    outcomes[-1] = error["message"] if protocol == "json" else error
    return outcomes


@pytest.mark.needs("etcd")
@pytest.mark.release("parity")
def test_responses_and_errors_match_etcd(tmp_path: Path) -> None:
    outcomes = []
    with unstarted_nodes(tmp_path, count=1) as nodes:
        for program in (("etcd",), ETCD_COMPATIBLE_COMMAND):
            start_first_member(program, nodes[1])
            outcomes.append(run_requests(nodes[1], "grpc") + run_requests(nodes[1], "json"))
            nodes[1].wipe()
    for expected, actual in zip(*outcomes, strict=True):
        assert actual == expected


@pytest.mark.slow
@with_both_programs
def test_data_directory_that_anyone_may_write_keeps_the_files_private(tmp_path: Path, program: Sequence[str]) -> None:
    """The top of a tmpfs has that mode."""
    with unstarted_nodes(tmp_path, count=1) as nodes:
        (node,) = nodes.values()
        node.directory.mkdir()
        node.directory.chmod(0o1777)
        start_first_member(program, node)
        node.put_test_key("value")
        assert [path.stat().st_mode & 0o777 for path in node.directory.iterdir()] == [0o700]
        for mode in (0o1777, 0o755):
            node.kill()
            node.directory.chmod(mode)
            start_first_member(program, node)
            assert node.get_test_key() == "value"


@pytest.mark.slow
@with_both_programs
def test_member_with_data_takes_a_new_name(tmp_path: Path, program: Sequence[str]) -> None:
    with unstarted_nodes(tmp_path, count=2) as nodes:
        one, two = nodes.values()
        old = f"a=http://{one.peer_address},b=http://{two.peer_address}"

        def start(node: Node, name: str, cluster: str, *, advertises: bool = True) -> None:
            advertised = {"ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{node.peer_address}"} if advertises else {}
            node.start_with_etcd_flags(program, ETCD_NAME=name, ETCD_INITIAL_CLUSTER=cluster, **advertised)

        start(one, "a", old)
        start(two, "b", old)
        wait_started(one, "a", "b")
        one.put_test_key("value")
        addresses = one.peer_addresses()
        for name, cluster, advertises in (("x", old, True), ("y", old, False), ("z", old.replace("a=", "z="), True)):
            start(one, name, cluster, advertises=advertises)
            wait_started(one, name, "b")
            assert (one.get_test_key(), one.peer_addresses()) == ("value", addresses)


@pytest.mark.needs("etcdctl")
@with_both_programs
def test_grow_from_one_member_to_two(tmp_path: Path, program: Sequence[str]) -> None:
    """In kvstore, initial members get ids in name order. Adding member `a` must not change the id of member `b`."""
    with unstarted_nodes(tmp_path, count=2) as nodes:
        one, two = nodes.values()
        start_first_member(program, one)
        one.put_test_key("value")
        (first_member_id,) = one.peer_addresses().keys()  # the keys are member ids

        environment = add_member(one, "a", two)
        assert environment["ETCD_INITIAL_CLUSTER_STATE"] == "existing"
        # Use the RPC: `etcdctl member list` needs a quorum, which etcd lacks until the second member starts.
        unstarted = [(m.peerURLs, m.clientURLs, m.isLearner) for m in one.member_rpc("List").members if not m.name]
        assert unstarted == [([f"http://{two.peer_address}"], [], False)]
        wait_started(two.start_with_etcd_flags(program, **environment), "a", "b")
        assert two.get_test_key() == "value"

        one.restart(
            **environment | {"ETCD_NAME": "b", "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{one.peer_address}"}
        )
        wait_started(one, "a", "b")
        # etcd refuses membership changes until its peers have been connected for a few seconds.
        block_until(lambda: Etcdctl(two.client_address).run("member", "remove", f"{first_member_id:x}").returncode == 0)
        one.wait_exit(status=0)
        # A write also makes the removal durable in etcd.
        block_until(lambda: Etcdctl(two.client_address).run("put", "other", "value").returncode == 0)
        wait_started(two.restart(**environment), "a")
        assert two.get_test_key() == "value"


@pytest.mark.needs("etcdctl")
def test_mistyped_url_and_wiped_member(tmp_path: Path) -> None:
    """Runs on kvstore only: in etcd, adding a second member with a mistyped URL loses the quorum."""
    with unstarted_nodes(tmp_path, count=3) as nodes:
        one, two, mistyped = nodes.values()
        start_first_member(ETCD_COMPATIBLE_COMMAND, one)
        environment = {
            key: text.replace(mistyped.peer_address, two.peer_address)
            for key, text in add_member(one, "a", mistyped).items()
        }
        log = two.start_with_etcd_flags(ETCD_COMPATIBLE_COMMAND, **environment).wait_exit(status=2)
        assert f"no member has the peer URL http://{two.peer_address}" in log
        one.put_test_key("value")

        added_member_id = "2"
        Etcdctl(one.client_address)("member", "update", added_member_id, f"--peer-urls=http://{two.peer_address}")
        assert two.restart(**environment).wait_voting().get_test_key() == "value"

        two.wipe()
        assert "has already been bootstrapped" in two.restart(**environment).wait_exit(status=2)
