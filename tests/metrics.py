"""A helper that reads a node's Prometheus metrics."""

from collections.abc import Callable
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from tests.waiting import WAIT_S


def scrape(endpoint: object) -> Callable[..., float]:
    """Fetch `/metrics` once. Return a function that adds up the samples with a given name and labels."""
    with urlopen(f"http://{endpoint}/metrics", timeout=WAIT_S) as response:
        families = list(text_string_to_metric_families(response.read().decode()))

    def total(name: str, **labels: str) -> float:
        samples = [sample for family in families for sample in family.samples if sample.name == name]
        assert samples, f"{name} is not exported"
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())

    return total
