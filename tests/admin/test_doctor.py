"""`kv-admin doctor` names each problem, and keeps data out of its bundle."""

import json
import re
import tempfile
import time
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from kvclient import Client, ResourceExhausted
from kvclient.errors import Code, NoLeader
from kvclient.types import Member
from prometheus_client.samples import Sample

import kvstore
from kvstore import __version__
from kvstore.admin.doctor import NodeReport, check_links, diagnose
from kvstore.cli.admin import cli
from tests.e2e.clusters import connect, read_output, retry, run_cluster
from tests.virtual.threaded import InProcessCluster
from tests.waiting import block_until

SYNC = "etcd_disk_wal_fsync_duration_seconds"


@pytest.mark.parametrize(
    ("metrics", "problem"),
    [
        ({f"{SYNC}_count": 10, f"{SYNC}_sum": 2}, "takes 200 ms"),
        ({"kvstore_index_size_bytes": 9, "kvstore_index_quota_bytes": 10}, "at 90% of its quota"),
        ({"kvstore_disk_free_min_bytes": 1}, "0 MiB of disk space"),
        ({"etcd_mvcc_db_total_size_in_bytes": 1}, "0 MiB of disk space"),
        ({"kvstore_alarm_active": 1}, "NOSPACE alarm"),
        ({"kvstore_tls_certificate_expiry_timestamp_seconds": 1}, "0 days left"),
        ({"kvstore_tls_expiring_clients": 2}, "expire soon: 2"),
        ({"kvstore_impaired": 1}, "impaired: stalled state"),
    ],
)
def test_problem_is_found(metrics, problem):
    healthy = NodeReport("a:1", leader=1)
    labels = {"alarm": "NOSPACE", "certificate": "ca", "port": "peer", "reason": "stalled_state"}
    other = NodeReport("b:1", leader=1, samples=[Sample(name, labels, value) for name, value in metrics.items()])
    assert not list(diagnose([healthy], []))
    assert problem in str(list(diagnose([healthy, other], [])))


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_cluster_without_a_recent_backup_is_reported(kv_cluster, tmp_path, monkeypatch):
    def findings(*, hours_later: int) -> str:
        with monkeypatch.context() as patch:
            patch.setattr("kvstore.admin.doctor.time", SimpleNamespace(time=lambda: time.time() + hours_later * 3600))
            return CliRunner().invoke(cli, ["doctor", kv_cluster.endpoint(1)]).output

    assert "backup" not in findings(hours_later=25)
    assert "no backup is known" in findings(hours_later=27)
    assert CliRunner().invoke(cli, ["backup", kv_cluster.endpoint(1), str(tmp_path / "backup.db")]).exit_code == 0
    assert "backup" not in findings(hours_later=25)
    assert "last backup was stored 27 hours ago" in findings(hours_later=27)


@pytest.mark.parametrize(("volume_mib", "used_mib", "count"), [(5256, 1000, 0), (4256, 1000, 1), (4256, 100, 0)])
def test_volume_that_the_store_outgrows_is_found(volume_mib, used_mib, count):
    sizes_mib = {
        "etcd_server_quota_backend_bytes": 1000,
        "etcd_mvcc_db_total_size_in_use_in_bytes": used_mib,
        "etcd_mvcc_db_total_size_in_bytes": 2.5 * used_mib,
        "kvstore_disk_free_bytes": volume_mib - 2.5 * used_mib,
    }
    samples = [Sample(name, {}, size_mib * 2**20) for name, size_mib in sizes_mib.items()]
    findings = list(diagnose([NodeReport("a:1", leader=1, samples=samples)], []))
    assert len(findings) == str(findings).count("needs 5256 MiB") == count


@pytest.mark.parametrize(("mode", "count"), [("off", 0), ("allow", 1), ("prefer", 1), ("require", 0)])
def test_unfinished_move_to_peer_tls_is_found(mode, count):
    setting = Sample("kvstore_setting_info", {"flag": "--peer-tls-mode", "value": mode}, 1)
    findings = diagnose([NodeReport("a:1", member_id=1, leader=1, samples=[setting])], [])
    assert str(list(findings)).count("peers are not authenticated") == count


@pytest.mark.parametrize(("mode", "is_enabled", "count"), [("off", 1, 1), ("off", 0, 0), ("require", 1, 0)])
def test_authentication_without_peer_tls_is_found(mode, is_enabled, count):
    samples = [Sample("kvstore_setting_info", {"flag": "--peer-tls-mode", "value": mode}, 1)]
    samples.append(Sample("kvstore_auth_enabled", {}, is_enabled))
    findings = diagnose([NodeReport("a:1", member_id=1, leader=1, samples=samples)], [])
    assert str(list(findings)).count("peers use no TLS") == count


def linked(node_id, peer, *, is_connected):
    """Return the report of a node that dials `peer`. With `is_connected=None`, its release lacks that metric."""
    samples = [Sample("etcd_network_peer_sent_bytes_total", {"To": f"{peer:x}"}, 0)]
    if is_connected is not None:
        samples.append(Sample("kvstore_peer_connected", {"member": str(node_id), "peer": str(peer)}, is_connected))
    return NodeReport(f"a:{node_id}", member_id=node_id, leader=1, samples=samples)


DIALS_IN_VAIN = linked(2, 30, is_connected=False)
CONNECTED = linked(30, 2, is_connected=True)
STOPPED = NodeReport("a:30", member_id=30, error="cannot read /metrics")
STARTING = NodeReport("a:30", member_id=30, samples=[Sample("kvstore_cluster_voters", {}, 3)])


@pytest.mark.parametrize(
    ("first", "later", "count"),
    [
        ([DIALS_IN_VAIN, CONNECTED], None, 1),
        ([DIALS_IN_VAIN, linked(30, 2, is_connected=False)], None, 2),
        ([DIALS_IN_VAIN, linked(30, 2, is_connected=None)], None, 1),
        ([linked(2, 30, is_connected=None), CONNECTED], None, 0),
        ([DIALS_IN_VAIN], None, 0),
        ([DIALS_IN_VAIN, STOPPED], None, 0),
        ([DIALS_IN_VAIN, STARTING], None, 0),
        ([DIALS_IN_VAIN, CONNECTED], [DIALS_IN_VAIN, STOPPED], 0),
        ([DIALS_IN_VAIN, CONNECTED], [linked(2, 30, is_connected=True), CONNECTED], 0),
    ],
)
def test_only_a_link_that_stays_down_between_running_nodes_is_found(first, later, count, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _seconds: None)
    findings = list(check_links(first, examine_again=lambda: later or first))
    assert len(findings) == count
    assert all({"2", "30"} == set(re.findall(r"\d+", finding.problem)) for finding in findings)


def test_state_hashes_of_different_slots_are_not_compared():
    def report(node_id, slot):
        samples = [Sample("etcd_server_proposals_applied_total", {}, slot), Sample("kvstore_state_hash", {}, node_id)]
        return NodeReport(f"a:{node_id}", member_id=node_id, leader=1, samples=samples)

    (finding,) = diagnose([report(1, slot=7), report(2, slot=8), report(3, slot=7)], [])
    assert finding.problem == "the state hash at slot 7 differs: 00000001 on node 1, 00000003 on node 3"


def test_nodes_of_different_clusters_are_named_and_not_compared():
    def report(number):
        samples = [Sample("kvstore_state_hash", {}, number)]
        return NodeReport(f"a:{number}", member_id=number, leader=number, cluster_id=number, samples=samples)

    (finding,) = diagnose([report(1), report(2), NodeReport("a:3", error="down")], [])
    assert finding.problem.endswith("different clusters: 0000000000000001 at a:1, 0000000000000002 at a:2")


@pytest.mark.long
def test_diverged_node_of_a_quiet_cluster_is_found_and_the_remedy_works(tmp_path):
    fault = "from kvstore.state.slots.state_hash import StateHash\nStateHash.add_time = lambda *_: None\n"
    (tmp_path / "sitecustomize.py").write_text(fault)
    with run_cluster(tmp_path / "cluster") as cluster:

        def differing_hashes():
            cluster.wait_settled()
            arguments = ["doctor", *map(cluster.endpoint, (1, 2, 3)), "--timeout=60"]
            output = CliRunner().invoke(cli, arguments, catch_exceptions=False).output
            return re.findall(r"([0-9a-f]{8}) on node", output)

        cluster.restart(3, environment={"PYTHONPATH": str(tmp_path)})
        with connect(cluster, 1) as client:
            retry(lambda: client.put("key", "value"))
        block_until(lambda: len(hashes := differing_hashes()) == 3 and hashes[0] == hashes[1] != hashes[2])

        cluster.kill(3)
        assert CliRunner().invoke(cli, ["rebuild", str(cluster.node_dir(3))]).exit_code == 0
        cluster.restart(3)
        assert not differing_hashes()


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, quota_backend_bytes=1 << 20)
def test_largest_prefix_is_named_but_not_saved(kv_cluster, kv_client, tmp_path):
    arguments = ["doctor", *kv_cluster.endpoints, f"--bundle={tmp_path / 'bundle'}", "--timeout=60"]
    kv_client.put("small/key", "value")
    assert "small/" not in CliRunner().invoke(cli, arguments).output
    with suppress(ResourceExhausted):
        for number in range(20):
            kv_client.put(f"large/{number}", bytes(100_000))
    output = CliRunner().invoke(cli, arguments).output
    assert output.index("large/") < output.index("small/")
    assert "large/" not in (tmp_path / "bundle").read_text()


def test_wrong_address_is_not_taken_for_quorum_loss():
    runner = CliRunner(env={"KV_ENDPOINTS": "127.0.0.1:1,127.0.0.1:2"})
    result = runner.invoke(cli, ["doctor", "--timeout=0.1"], catch_exceptions=False)
    assert "127.0.0.1:2" in result.output
    assert result.exit_code == 1
    assert "check that the node runs, that its address" in result.output
    assert "quorum" not in result.output


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, secure=True)
def test_single_secured_node(kv_cluster, kv_client, tmp_path):
    kv_client.put("private-key", "private-value")
    options, bundle = kv_cluster.client_options, tmp_path / "bundle.json"
    flags = [f"--cacert={options['ca_cert']}", f"--cert={options['cert']}", f"--key={options['key']}"]
    runner = CliRunner(env=dict.fromkeys(kv_cluster.client_environment))  # only the flags count
    result = runner.invoke(cli, ["doctor", *kv_cluster.endpoints, *flags, f"--bundle={bundle}", "--timeout=60"])
    assert result.exit_code == 1
    assert "cannot survive the loss of another voter" in result.output
    assert "clock" not in result.output
    assert "kvstore_build_info" in bundle.read_text()
    assert '"require"' in bundle.read_text()  # the value of --peer-tls-mode
    assert "private-" not in bundle.read_text()
    assert '"root"' not in bundle.read_text()


def examined_nodes(bundle, *arguments):
    """Run the doctor, and return its output and the ids of the nodes whose metrics it has read."""
    result = CliRunner().invoke(
        cli, ["doctor", *arguments, f"--bundle={bundle}", "--timeout=60"], catch_exceptions=False
    )
    return result.output, sorted(
        node["member_id"] for node in json.loads(bundle.read_text())["nodes"] if node["samples"]
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "_security", [pytest.param("plain"), pytest.param("tls", marks=pytest.mark.kv_cluster(secure=True))]
)
def test_any_endpoints_lead_to_every_member_once(kv_cluster, kv_client, tmp_path, _security):
    block_until(lambda: all(member.client_urls for member in kv_client.members()))
    first, second, third = kv_cluster.endpoints
    for endpoints in ([first], [third], [second, first], [second.replace("127.0.0.1", "localhost")]):
        output, node_ids = examined_nodes(tmp_path / "bundle", *endpoints)
        assert (node_ids, "not checked" in output) == ([1, 2, 3], False), output


@pytest.mark.slow
def test_members_are_found_without_a_quorum(kv_cluster, kv_client, tmp_path, monkeypatch):
    block_until(lambda: all(member.client_urls for member in kv_client.members(serializable=True)))
    list_members = Client.members

    def without_quorum(client, *, serializable=False):
        if not serializable:
            raise NoLeader(code=Code.UNAVAILABLE, message="no leader", endpoint="")
        return list_members(client, serializable=True)

    monkeypatch.setattr(Client, "members", without_quorum)
    block_until(lambda: examined_nodes(tmp_path / "bundle", kv_cluster.endpoint(1))[1] == [1, 2, 3])


@pytest.mark.slow
def test_address_that_leads_to_another_node_or_cluster_is_not_checked(kv_cluster, kv_client, tmp_path, monkeypatch):
    with InProcessCluster() as other:
        urls = {1: kv_cluster.endpoint(1), 2: other.endpoint(2), 3: kv_cluster.endpoint(1)}
        members = [replace(member, client_urls=(urls[member.member_id],)) for member in kv_client.members()]
        monkeypatch.setattr(Client, "members", lambda _client: members)
        output, node_ids = examined_nodes(tmp_path / "bundle", kv_cluster.endpoint(1))
    assert (node_ids, re.findall("node (.) was not checked", output)) == ([1], ["2", "3"])


@pytest.mark.slow
def test_password_without_tls_goes_only_to_the_given_endpoints(kv_cluster, kv_client, tmp_path):
    block_until(lambda: all(member.client_urls for member in kv_client.members()))
    output, node_ids = examined_nodes(tmp_path / "bundle", kv_cluster.endpoint(1), "--user=root:secret")
    assert node_ids == [1]
    assert kv_cluster.endpoint(2) in output


@pytest.mark.long
def test_upgraded_node_with_other_settings_and_clock_that_then_stops(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # nodes look for their release here first, and an install may leave it in the clone
    site = tmp_path / "site"
    (site / "paxos_kvstore-9.8.7.dist-info").mkdir(parents=True)
    (site / "paxos_kvstore-9.8.7.dist-info/METADATA").write_text("Name: paxos-kvstore\nVersion: 9.8.7\n")
    (site / "sitecustomize.py").write_text("import time\ntime.time = lambda real=time.time: real() - 1000\n")
    environment = {
        "PYTHONPATH": str(site),
        "KV_HEARTBEAT_MS": "150",
        "KV_ELECTION_TIMEOUT_MS": "2000",
        "KV_AUTO_COMPACTION_MODE": "revision",
        "KV_AUTO_COMPACTION_RETENTION": "500",
        "KV_MAX_REQUEST_BYTES": "4096",
        "KV_QUOTA_BACKEND_BYTES": "0",
    }
    with run_cluster(tmp_path / "cluster") as cluster, connect(cluster, 1) as client:
        endpoints, bundle = [cluster.endpoint(node_id) for node_id in (1, 2, 3)], tmp_path / "bundle.json"

        def releases():
            return [member.release for member in retry(client.members)]

        def unchecked(*endpoints):
            return re.findall("node . was not checked", doctor(*endpoints))

        def doctor(*arguments):
            return CliRunner().invoke(cli, ["doctor", *arguments, "--timeout=60"], catch_exceptions=False).output

        block_until(lambda: releases() == [__version__] * 3)
        assert not re.search("differs|clock|not checked", doctor(*endpoints))

        cluster.restart(3, environment=environment)
        cluster.wait_settled()
        block_until(lambda: releases() == [__version__, __version__, "9.8.7"])
        assert re.findall(r"starting .*release=(\S+)", read_output(cluster, 3)) == [__version__, "9.8.7"]
        output = doctor(*endpoints, f"--bundle={bundle}")
        assert dict(re.findall(r"(\S+) differs: .* on node 1, .* on node 2, (\S+) on node 3", output)) == {
            "release": "9.8.7",
            "--heartbeat-ms": "150",
            "--election-timeout-ms": "2000",
            "--auto-compaction-mode": "revision",
            "--auto-compaction-retention": "500",
            "--max-request-bytes": "4096",
            "--quota-backend-bytes": "0",
        }
        assert re.findall(r"(\S+): its clock is -\d{3,4}\.\d s", output) == [endpoints[2]]
        assert [node["release"] for node in json.loads(bundle.read_text())["nodes"]] == [__version__] * 2 + ["9.8.7"]

        block_until(lambda: all(member.client_urls for member in retry(client.members)))
        assert re.findall(r"(\S+): its clock is", doctor(endpoints[0])) == [endpoints[2]]
        cluster.kill(3)
        assert not unchecked(*endpoints)  # even before the leader has noticed
        block_until(lambda: releases() == [__version__, __version__, ""])
        block_until(lambda: "node 3 does not answer the leader" in doctor(*endpoints))
        block_until(lambda: "cannot survive the loss of another voter" in doctor(*endpoints))
        output = doctor(*endpoints)
        assert re.findall(r"(\S+): cannot connect.*\n  remedy: .*check that the node runs", output) == [endpoints[2]]
        assert output.count(endpoints[2]) == 1
        assert "differs" not in output


@pytest.mark.e2e
@pytest.mark.slow
def test_node_is_examined_through_its_unix_socket(tmp_path):
    bundle = tmp_path / "bundle.json"
    with tempfile.TemporaryDirectory() as directory, kvstore.open(directory) as client:
        (status,) = client.status()
        assert status.endpoint.startswith("unix://")
        result = CliRunner().invoke(cli, ["doctor", status.endpoint, "--timeout", "60", "--bundle", str(bundle)])
    assert "voter" not in result.output
    (node,) = json.loads(bundle.read_text())["nodes"]
    assert not node["error"]
    assert node["samples"]


@pytest.mark.kv_cluster(nodes=1)
def test_peer_address_is_recognized(kv_cluster):
    result = CliRunner().invoke(cli, ["doctor", kv_cluster.peer_address(1), "--timeout", "60"])
    assert "peer port" in result.output


@pytest.mark.parametrize(
    ("supported", "remedy"),
    [
        ((20, 20, 20), ""),
        ((20, 0, 20), ""),
        ((21, 20, 20), "on nodes 2, 3 too, then"),
        ((21, 20, 0), "on node 2 too and start node 3 with the new release, then"),
        ((21, 21, 0), "start node 3 with the new release, then"),
        ((21, 21, 21), "once you trust"),
    ],
)
def test_pending_upgrade_is_found(supported, remedy):
    members = [
        Member(n, f"node{n}", (), (), is_learner=False, cluster_version=20, supported_version=version)
        for n, version in enumerate(supported, 1)
    ]
    findings = diagnose([NodeReport("a:1", member_id=n, leader=1) for n in (1, 2, 3)], members)
    assert [remedy in each.remedy and "20 to 21" in each.problem for each in findings] == [True] * bool(remedy)
