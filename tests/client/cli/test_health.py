"""`kv-client health`, and what `status` and `exec` do without a quorum."""

import json

import pytest
from kvcli.common import ExitCode
from kvclient.blocking.maintenance import Maintenance
from kvclient.model.reports import Alarm
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import AlarmRequest

from tests.client.cli.runner import CliRunner, error_line
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.slow


def health_during_alarm(cli, *options):
    """Run `health` with a short timeout. That also limits its requests, so try longer ones if it reports an outage."""
    for timeout in ("0.5", "3", "30"):
        result = cli("health", "--timeout", timeout, *options)
        if result.code != ExitCode.FAILED:
            break
    return result


def test_cluster_serves_exactly_while_it_has_a_quorum(monkeypatch):
    monkeypatch.setattr("kvcli.diagnosis.TIMEOUT_S", WAIT_S)
    variables = {}
    monkeypatch.setattr("kvcli.commands.environment.replace_process", lambda _, added: variables.update(added))
    with InProcessCluster() as cluster:
        cli = CliRunner(monkeypatch, KV_ENDPOINTS=",".join(cluster.endpoints))
        survivor = ("--endpoints", cluster.endpoint(3))
        cli.ok("put", "app/k", "v")
        cluster.kill(1)
        assert json.loads(cli.ok("health", "-o", "json")) == {"healthy": True, "reason": None, "alarms": []}
        cli.ok("get", "app/k", *survivor)

        cluster.kill(2)
        block_until(lambda: cli("status", *survivor).code == ExitCode.FAILED)
        assert cluster.peer_address(2) in error_line(cli("status", *survivor).err)
        result = cli("health", "-o", "json", "--timeout", "0.5")
        assert (result.code, json.loads(result.out)["healthy"]) == (ExitCode.FAILED, False)
        cli.ok("exec", "--serializable", "--prefix", "app/", "--", "true")
        assert variables == {"K": "v"}

        cluster.restart(2)
        cli.ok("health")  # waits for the election


def test_full_store_is_unhealthy_until_the_alarm_ends(cli, server, monkeypatch):
    raised = AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
    server.loop.call(lambda: server.replica.apply(Entry(alarm=raised)))
    result = health_during_alarm(cli, "-o", "json")
    assert result.code == ExitCode.NEGATIVE_RESULT
    assert json.loads(result.out)["alarms"] == [{"memberID": 0, "alarm": "NOSPACE"}]

    list_alarms = Maintenance.alarms

    def list_and_disarm(maintenance, **options):
        alarms = list_alarms(maintenance, **options)
        for alarm in alarms:
            maintenance.disarm(alarm)
        return alarms

    monkeypatch.setattr(Maintenance, "alarms", list_and_disarm)
    cli.ok("health")


def test_corruption_matters_from_half_of_the_voters_on(monkeypatch):
    with InProcessCluster() as cluster:
        learner = cluster.add(learner=True)
        cli = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoint(learner))
        cli.ok("health")
        for corrupt, code in ([1, learner], 0), ([1, 2], ExitCode.NEGATIVE_RESULT):
            alarms = tuple(Alarm(member_id, "CORRUPT") for member_id in corrupt)
            monkeypatch.setattr(Maintenance, "alarms", lambda _self, alarms=alarms, **_options: alarms)
            result = health_during_alarm(cli)
            assert (result.code, "CORRUPT" in result.err) == (code, True)
