"""The metrics of the heaviest callers."""

import json

import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvclient import Client

from kvstore.api.callers import TOP_CALLERS, CallerMetrics
from kvstore.callers import Scheduler
from kvstore.cli.admin import cli as kv_admin
from tests.http_client import fetch_status_and_body
from tests.state.helpers import new_store
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


def scrape(metrics: CallerMetrics, name: str) -> dict[str, float]:
    samples = (sample for metric in metrics.collect() for sample in metric.samples)
    return {sample.labels["caller"]: sample.value for sample in samples if sample.name == name}


def test_metrics_name_few_callers_but_always_the_one_with_most_memory():
    scheduler = Scheduler()
    accounts = [scheduler.open(scheduler.pool("client"), "10.0.0.1") for _ in range(200)]
    for number, account in enumerate(accounts):
        account.log_in(f"user{number}")
        account.charge(number)
    accounts[100].hold(1000)
    metrics = CallerMetrics(scheduler, new_store(), shows_names=True)

    memory = scrape(metrics, "kvstore_caller_memory_bytes")
    assert len(memory) <= 3 * TOP_CALLERS
    assert (memory["user100"], memory["user199"], "user150" in memory) == (1000, 0, False)

    accounts[150].charge(1)  # its total is unremarkable, but it is the only one that is busy now
    assert scrape(metrics, "kvstore_caller_time_seconds_total")["user150"] == 151


@pytest.mark.slow
@pytest.mark.parametrize("shows_names", [False, True])
def test_only_root_learns_the_names_behind_the_numbers(tmp_path, monkeypatch, shows_names):
    callers = Scheduler.callers
    monkeypatch.setattr(Scheduler, "callers", lambda self: [each._replace(is_slowed=True) for each in callers(self)])
    with InProcessCluster(nodes=1, metrics_user_names=shows_names) as cluster:
        endpoint = cluster.endpoint(1)
        with Client(endpoint, timeout=WAIT_S) as client:
            client.quotas.set("first/", bytes_max=1000)
            client.quotas.set("merger/", bytes_max=100_000, keys_max=1)
            client.put("merger/key", "")
            for user in ("root", "carol"):
                client.auth.add_user(user, "password")
            client.auth.add_role("root")
            client.auth.grant_role("root", "root")
            client.auth.enable()

        def doctor(user: str) -> str:
            arguments = ["doctor", endpoint, "--user", f"{user}:password", "--bundle", str(tmp_path / "bundle")]
            return CliRunner().invoke(kv_admin, [*arguments, "--timeout", str(WAIT_S)]).stdout

        def list_callers(*options: str) -> str:
            arguments = ["--endpoints", endpoint, "--user", "root:password", "--timeout", str(WAIT_S), *options]
            return CliRunner().invoke(kv_client, [*arguments, "callers", "--seconds", "0.01"]).stdout

        output = doctor("carol")
        assert ("#2" in output, "merger" in output, "carol" in output) == (True, False, False)
        page = fetch_status_and_body(f"http://{endpoint}/metrics")
        assert ("carol" in page) == shows_names

        (report,) = json.loads(list_callers("-o", "json"))
        label = next(f"#{caller['number']}" for caller in report["callers"] if caller["name"] == "carol")
        assert (f'caller="{label}"' in page) != shows_names
        assert any("carol" in row and label in row for row in list_callers("-o", "plain").splitlines())
        lines = doctor("root").splitlines()
        assert any("carol" in line and label in line for line in lines)
        assert any("merger/" in line and "#2" in line for line in lines)
        assert not any(name in (tmp_path / "bundle").read_text() for name in ("carol", "merger"))
