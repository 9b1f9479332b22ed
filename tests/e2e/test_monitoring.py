"""A real Prometheus evaluates the alert rules and the dashboard in `deploy/monitoring`."""

import json
import re
import subprocess
import time
from collections import Counter
from contextlib import contextmanager
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
import yaml
from kvclient import Client

from kvstore.net.ports import free_base_port
from kvstore.system.processes import wait_until
from tests.cli.test_admin import admin
from tests.docs.pages import ROOT, Page
from tests.e2e.clusters import SHORT_ELECTION_TIMEOUT, fill_disk, run_cluster
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.e2e, pytest.mark.needs("prometheus", "promtool", "mount")]

MONITORING = ROOT / "deploy/monitoring"
RULES = [rule for group in yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"] for rule in group["rules"]]

# Queries for the series that etcd's standard alerts and dashboard (contrib/mixin) use. Each must return data.
ETCD_QUERIES = """
    etcd_server_has_leader==1 etcd_server_leader_changes_seen_total>0 etcd_server_quota_backend_bytes>0
    etcd_server_proposals_committed_total>0 etcd_server_proposals_applied_total>0
    etcd_server_proposals_pending etcd_server_proposals_failed_total
    etcd_mvcc_db_total_size_in_bytes>0 etcd_mvcc_db_total_size_in_use_in_bytes>0 process_resident_memory_bytes>0
    etcd_disk_wal_fsync_duration_seconds_bucket{le="8.192"}>0
    etcd_disk_backend_commit_duration_seconds_bucket{le="8.192"}>0
    etcd_network_client_grpc_received_bytes_total>0 etcd_network_client_grpc_sent_bytes_total>0
    etcd_network_peer_received_bytes_total{From="1"}>0 etcd_network_peer_sent_bytes_total{To="1"}>0
    etcd_network_peer_sent_failures_total{To="1"} etcd_network_peer_round_trip_time_seconds_bucket{To="1",le="3.2768"}>0
    grpc_server_started_total{grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}
    grpc_server_handled_total{grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}
    grpc_server_handled_total{grpc_type="unary",grpc_code="Unavailable"}
    grpc_server_handling_seconds_bucket{grpc_type="unary",grpc_method="Put"}>0
"""


def slow_histogram(name, labels=""):
    """Return the series of a histogram in which every observation exceeds one second."""
    return {f'{name}_bucket{{le="1",{labels}}}': "0", f'{name}_bucket{{le="+Inf",{labels}}}': "0+9"}


def folder(*, used_bytes, keys, quota_keys="10", labels='folder="a/"'):
    """Return the series of a folder whose quota is 10 bytes."""
    values = {"used_bytes": used_bytes, "quota_bytes": "10", "keys": keys, "quota_keys": quota_keys}
    return {f"kvstore_folder_{name}{{{labels}}}": value for name, value in values.items()}


def links(values):
    """Return the series of the links whose ids are given, as in `{"23": "0"}` if node 2 cannot reach node 3."""
    return {
        f'kvstore_peer_connected{{member="{member}",peer="{peer}"}}': values[member + peer] for member, peer in values
    }


UNLIMITED = "Inf " * 20 + "0"  # promtool cannot repeat Inf, so it is spelled out for the whole test

# Pairs of the alerts that must fire and the input series. "a+b" starts at a and grows by b per minute.
SCENARIOS = [
    ("NodeDown NoLeader", {"up{}": "0"}),
    ("NoLeader", {"up{}": "1", "etcd_server_is_leader{}": "0"}),
    ("NoLeader", {"up{}": "1 1 stale _", "etcd_server_is_leader{}": "1 1 stale _"}),  # no pod is left to be scraped
    ("", {'up{pod="old"}': "1 1 stale _", 'up{pod="new"}': "1", 'etcd_server_is_leader{pod="new"}': "1"}),
    ("NoFailureTolerance", {"kvstore_cluster_failure_tolerance{}": "0", "kvstore_cluster_voters{}": "3"}),
    ("", {"kvstore_cluster_failure_tolerance{}": "0", "kvstore_cluster_voters{}": "1"}),
    ("DiskStalled", {'kvstore_impaired{reason="stalled_log"}': "1"}),
    ("NodeSteppedAside", {'kvstore_node_state{state="stepped_aside"}': "1"}),
    ("NodeNotVoting", {"kvstore_voting{}": "0", "etcd_server_is_learner{}": "0"}),
    ("", {"kvstore_voting{}": "0", "etcd_server_is_learner{}": "1"}),
    ("PeerUnresponsive", {"kvstore_peer_last_reply_age_seconds{}": "0+60"}),
    ("PeerLinkDown PeerLinkDown", links({"23": "0", "32": "0"})),
    ("PeerLinkDown", links({"23": "0", "32": "1"})),
    ("", links({"23": "0", "21": "1", "12": "1"})),  # node 3 is stopped, is starting, or lacks the metric
    ("", links({"23": "0", "32": "0 0 0 stale _"})),  # it has stopped
    ("", links({"23": "0", "32": "_x13 0"})),  # it has just started
    ("", links({"23": "1x12 0", "32": "1"})),  # it restarts between scrapes
    ("PeerLagging", {"kvstore_peer_lag_entries{}": "5000"}),
    ("FrequentElections", {"etcd_server_leader_changes_seen_total{}": "0+1"}),
    (
        "DatabaseQuotaNear",
        {"kvstore_required_size_bytes{}": "9", "etcd_server_quota_backend_bytes{}": "10"},
    ),
    ("IndexQuotaNear", {"kvstore_index_size_bytes{}": "9", "kvstore_index_quota_bytes{}": "10"}),
    ("FolderQuotaNear", folder(used_bytes="9", keys="1", quota_keys=UNLIMITED)),
    ("FolderQuotaNear", folder(used_bytes="1", keys="9")),
    ("", folder(used_bytes="7", keys="7")),
    ("", folder(used_bytes="7", keys="9000", quota_keys=UNLIMITED)),
    (  # one alert for each folder, however many nodes report it
        "FolderQuotaNear FolderQuotaNear",
        folder(used_bytes="9", keys="9", labels='folder="#1",pod="1"')
        | folder(used_bytes="9", keys="9", labels='folder="#1",pod="2"')
        | folder(used_bytes="9", keys="1", labels='folder="#2",pod="1"'),
    ),
    # A node is "quarantined" when it has stopped serving because its data may be corrupt.
    ("Corruption", {'kvstore_alarm_active{alarm="CORRUPT"}': "0", 'kvstore_node_state{state="quarantined"}': "1"}),
    ("Corruption", {'kvstore_alarm_active{alarm="CORRUPT"}': "0", "kvstore_corruption_alarms_total{}": "0 0 1"}),
    ("DiskSlow", slow_histogram("etcd_disk_wal_fsync_duration_seconds")),
    ("DiskSlow", slow_histogram("etcd_disk_backend_commit_duration_seconds")),
    ("RequestsFailing", {'grpc_server_handled_total{grpc_type="unary",grpc_code="Unavailable"}': "0+9"}),
    ("", {'grpc_server_handled_total{grpc_type="unary",grpc_code="NotFound"}': "0+9"}),
    ("RequestsSlow", slow_histogram("grpc_server_handling_seconds", 'grpc_method="Put"')),
    ("EventLoopLagging", slow_histogram("kvstore_event_loop_lag_seconds")),
    ("CertificateExpiring", {"kvstore_tls_certificate_expiry_timestamp_seconds{}": "864000"}),
    ("ClientCertificateExpiring", {"kvstore_tls_expiring_clients{}": "2"}),
    ("", {"kvstore_tls_expiring_clients{}": "0x9 1"}),  # a renewal is a few minutes late
    ("CertificateReloadFailed", {"kvstore_tls_reload_failed{}": "1"}),
    # The scenarios begin at time 0, so -100000 is 28 hours ago.
    ("BackupOverdue", {"kvstore_last_backup_timestamp_seconds{}": "-100000"}),
    ("BackupOverdue", {"kvstore_last_backup_timestamp_seconds{}": "-100000 stale _"}),  # the node was replaced
    ("", {"kvstore_last_backup_timestamp_seconds{}": "-86400"}),
    ("BackupOverdue", {"kvstore_cluster_created_timestamp_seconds{}": "-100000"}),
    ("", {"kvstore_cluster_created_timestamp_seconds{}": "-86400"}),
    (
        "",
        {
            'kvstore_cluster_created_timestamp_seconds{pod="new"}': "-100000",
            'kvstore_last_backup_timestamp_seconds{pod="old"}': "0",
        },
    ),
    (
        "",
        {
            'kvstore_last_backup_timestamp_seconds{pod="missed the last backup"}': "-100000",
            'kvstore_last_backup_timestamp_seconds{pod="gone"}': "0 stale _",
        },
    ),
]

HEALTHY = {
    "up": 1,
    "etcd_server_is_leader": 1,
    "kvstore_voting": 1,
    "etcd_server_is_learner": 0,
    "kvstore_cluster_failure_tolerance": 1,
    "kvstore_cluster_voters": 3,
    "etcd_server_quota_backend_bytes": 1000,
    "kvstore_index_quota_bytes": 1000,
}


def test_each_alert_has_a_runbook_entry():
    for rule in RULES:
        path, anchor = rule["annotations"]["runbook"].split("#")
        assert anchor == rule["alert"].lower()
        assert anchor in Page(ROOT / path).anchors


def test_rules_fire_on_synthetic_series(tmp_path):
    inputs, expected = [], []
    for number, (alerts, series) in enumerate(SCENARIOS):
        job = f'job="kvstore-{number}"'
        inputs += [{"series": name.replace("{", f"{{{job},"), "values": f"{series[name]}x20"} for name in series]
        # A healthy cluster in another namespace, or in another job, must hide nothing.
        for labels in (f'{job},namespace="other"', f'job="kvstore-healthy-{number}"'):
            inputs += [{"series": f"{name}{{{labels}}}", "values": f"{HEALTHY[name]}x20"} for name in HEALTHY]
        expected += [
            {"labels": f'{{{job},alertname="Kvstore{name}"}}', "value": count}
            for name, count in Counter(alerts.split()).items()
        ]
    firing = 'sum by (job, alertname) (ALERTS{alertstate="firing"})'
    check = {"expr": firing, "eval_time": "15m", "exp_samples": expected}
    tests = [{"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}]
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@contextmanager
def run_prometheus(directory, cluster):
    """Scrape a secured cluster as the monitoring guide says, but more often and with alerts that fire at once.

    Yields:
        A function that returns the labels of a query's results, except those whose value is NaN.
    """
    base_port = free_base_port(nodes=3)
    targets = [f"127.0.0.1:{base_port + 10 * index}" for index in range(3)]
    for node_id, target in enumerate(targets, start=1):
        cluster.kill(node_id)
        cluster.restart(node_id, environment={"KV_LISTEN_METRICS_URLS": f"http://{target}"})
    cluster.wait_settled()
    config = yaml.safe_load((MONITORING / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    (job,) = config["scrape_configs"]
    job["static_configs"] = [{"targets": targets}]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    (directory / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 0s", (MONITORING / "alerts.yml").read_text()))
    port = free_base_port(nodes=1)

    def query(expression):
        try:
            with urlopen(f"http://127.0.0.1:{port}/api/v1/query?{urlencode({'query': expression})}") as response:
                return [row["metric"] for row in json.load(response)["data"]["result"] if row["value"][1] != "NaN"]
        except OSError as error:  # Prometheus is still starting, or the query is invalid
            if isinstance(error, HTTPError):
                error.close()
            return []

    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"]
    with subprocess.Popen(["prometheus", "--log.level=warn", *flags], cwd=directory) as process:
        try:
            yield query
        finally:
            process.kill()


def poll(condition):
    """Return whether `condition` becomes true. Prometheus has new data only once a second, so ask rarely."""
    return wait_until(lambda: condition() or time.sleep(0.3), timeout_s=WAIT_S)


def all_queries():
    yield from ETCD_QUERIES.split()
    for rule in RULES:  # with `bool`, a comparison returns data even if it is false
        yield re.sub(r"(\s(?:<|>|==)) ", r"\1 bool ", rule["expr"])
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            yield (
                target["expr"].replace("$job", "kvstore").replace("$namespace", ".*").replace("$__rate_interval", "1m")
            )


def test_prometheus_answers_every_query_and_fires_on_killed_node_and_full_disk(tmp_path, small_disk):
    (tmp_path / "cluster").mkdir()
    (tmp_path / "cluster" / "1").symlink_to(small_disk)
    with (
        run_cluster(
            tmp_path / "cluster", secure=True, flags=("--disk-free-min-mib=8", *SHORT_ELECTION_TIMEOUT)
        ) as cluster,
        run_prometheus(tmp_path, cluster) as query,
        Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as client,
    ):
        client.maintenance.record_backup(client.status()[0].cluster_id)
        client.quotas.set("shop/", bytes_max="1MiB", keys_max=1)
        unanswered = list(all_queries())

        def all_are_answered():
            client.put("key", "value")
            while unanswered and query(unanswered[-1]):
                unanswered.pop()
            return not unanswered

        def firing():
            names = {row["alertname"].removeprefix("Kvstore") for row in query('ALERTS{alertstate="firing"}')}
            # A busy machine can cause these, and they keep firing for minutes afterwards.
            return names - {"DiskSlow", "RequestsSlow", "RequestsFailing", "EventLoopLagging", "FrequentElections"}

        def wait_for_alerts(*names):
            assert poll(lambda: firing() == set(names)), firing()

        assert poll(lambda: len(query("kvstore_voting == 1")) == 3)
        assert poll(all_are_answered), f"no data for {unanswered[-1]}"
        wait_for_alerts()

        client.put("shop/key", "value")
        wait_for_alerts("FolderQuotaNear")
        client.delete("shop/key")
        wait_for_alerts()

        fill_disk(small_disk / "filler")
        wait_for_alerts("NodeSteppedAside", "DiskSpaceLow")
        first_node = min(row["instance"] for row in query("kvstore_voting"))
        assert [row["instance"] for row in query('ALERTS{alertname="KvstoreDiskSpaceLow"}')] == [first_node]
        (small_disk / "filler").unlink()
        wait_for_alerts()

        cluster.kill(3)
        wait_for_alerts("NodeDown", "NoFailureTolerance", "PeerUnresponsive")
        cluster.kill(2)
        wait_for_alerts("NodeDown", "NoLeader", "NodeNotVoting")


def test_alert_fires_when_backups_stop_and_ends_with_the_next_stored_backup(tmp_path):
    (tmp_path / "cluster").mkdir()
    with run_cluster(tmp_path / "cluster") as cluster:
        assert admin("backup", cluster.endpoint(1), tmp_path / "backup.db").exit_code == 0
        records = list((tmp_path / "cluster").glob("*/last-backup"))
        assert len(records) == 3
        for record in records:  # let 27 hours pass; `run_prometheus` restarts the nodes
            record.write_text(str(int(record.read_text()) - 27 * 3600))

        with run_prometheus(tmp_path, cluster) as query:
            overdue = 'ALERTS{alertname="KvstoreBackupOverdue",alertstate="firing"}'
            assert poll(lambda: query(overdue))
            assert admin("backup", cluster.endpoint(2), tmp_path / "backup.db").exit_code == 0
            assert poll(lambda: query("up") and not query(overdue))
