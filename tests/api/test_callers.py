"""The metrics of the heaviest callers."""

from kvstore.api.callers import TOP_CALLERS, CallerMetrics
from kvstore.callers import Scheduler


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
    metrics = CallerMetrics(scheduler)

    memory = scrape(metrics, "kvstore_caller_memory_bytes")
    assert len(memory) <= 3 * TOP_CALLERS
    assert (memory["user100"], memory["user199"], "user150" in memory) == (1000, 0, False)

    accounts[150].charge(1)  # its total is unremarkable, but it is the only one that is busy now
    assert scrape(metrics, "kvstore_caller_time_seconds_total")["user150"] == 151
