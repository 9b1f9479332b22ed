"""Commands that run beside every service spread over the nodes. Short commands keep to the first."""

import click
import pytest

from tests.client.cli.runner import CliRunner


@pytest.fixture
def ordered_endpoints(monkeypatch) -> None:
    """Let clients shuffle, and make every shuffle reverse the order."""
    monkeypatch.setattr("random.Random.sample", lambda _rng, choices, _count: choices[::-1])


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("group join web me", "last:1"),
        ("group list web --watch", "last:1"),
        ("watch key", "last:1"),
        ("group join web me --keep-endpoint-order", "first:1"),
        ("group list web --watch --keep-endpoint-order", "first:1"),
        ("watch key --keep-endpoint-order", "first:1"),
        ("group list web", "first:1"),
        ("get key", "first:1"),
        ("put key value", "first:1"),
    ],
)
def test_first_endpoint(monkeypatch, command, expected):
    chosen = []

    def record_and_stop(client):
        chosen.append(client._inner._context.new_failover().endpoint)
        client.close()
        raise click.UsageError("the test needs no more")

    monkeypatch.setattr("kvclient.Client.__enter__", record_and_stop)
    CliRunner(monkeypatch, KV_ENDPOINTS="first:1,last:1")(*command.split())
    assert chosen == [expected]
