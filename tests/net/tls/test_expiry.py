"""A node warns of the clients whose certificates are overdue, and not of those that renew in time."""

import asyncio
import ssl
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
import trustme

from kvstore.net.tls import Certificate
from kvstore.net.tls.expiry import ExpiringClients
from tests.virtual import clock

HOUR = timedelta(hours=1)
YEAR = timedelta(days=365)


class Connection:
    is_closed = False

    def is_closing(self) -> bool:
        return self.is_closed


class Calendar:
    today = datetime(2030, 1, 1, tzinfo=UTC)

    def now(self, _zone) -> datetime:
        return self.today

    def tick(self, duration: timedelta) -> None:
        self.today += duration


def issue(calendar: Calendar, name: str, *, left: timedelta, lifetime: timedelta = YEAR) -> Certificate:
    not_after = calendar.today + left
    return Certificate(
        serial=("ca", 1),
        common_name=name,
        dns_names=(),
        ip_addresses=(),
        node_ids=(),
        allows_server_auth=False,
        not_before=not_after - lifetime,
        not_after=not_after,
    )


def warned_users(caplog) -> list[str]:
    return [record.user for record in caplog.records if hasattr(record, "expires") and hasattr(record, "user")]


@pytest.fixture
def calendar(monkeypatch):
    calendar = Calendar()
    monkeypatch.setattr("kvstore.net.tls.expiry.datetime", calendar)
    return calendar


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, secure=True)
async def test_node_names_the_user_once_and_counts_it(virtual_cluster, tmp_path, caplog):
    ca = virtual_cluster.certs.ca
    now = datetime.now(UTC)
    leaf = trustme.CA.from_pem(ca.cert.read_bytes(), ca.key.read_bytes()).issue_cert(
        "billing.example", common_name="billing", not_before=now - YEAR, not_after=now + 5 * HOUR
    )
    leaf.private_key_and_cert_chain_pem.write_to_path(pem := tmp_path / "billing.pem")
    await virtual_cluster.client().auth.add_user("billing", password=None)
    for _ in range(3):
        await virtual_cluster.client(cert=pem, key=pem).members()
    assert warned_users(caplog) == ["billing"]

    context = ssl.create_default_context(cafile=ca.cert)
    context.load_cert_chain(pem)
    reader, writer = await asyncio.open_connection(*virtual_cluster.endpoint(1).split(":"), ssl=context)
    with closing(writer):
        writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
        metrics = await reader.read()
    assert b"\nkvstore_tls_expiring_clients 1.0\n" in metrics


@pytest.mark.parametrize("lifetime", [HOUR, 24 * HOUR, timedelta(days=90)], ids=str)
def test_timely_renewals_cause_no_warning_even_if_old_connections_stay(calendar, caplog, lifetime):
    clients, connections = ExpiringClients(), []
    for _ in range(5):
        certificate = issue(calendar, "web", left=lifetime, lifetime=lifetime)
        for _ in range(3):  # until a third of its life is left
            calendar.tick(lifetime * 2 / 9)
            connections.append(Connection())
            clients.add(certificate, connections[-1])
            assert not clients.overdue()
    assert not caplog.records


def test_open_connection_counts_from_the_last_30_days_until_it_closes(calendar):
    clients, connection = ExpiringClients(), Connection()
    clients.add(issue(calendar, "web", left=timedelta(days=31)), connection)
    assert not clients.overdue()
    calendar.tick(timedelta(days=2))
    clients.add(issue(calendar, "web", left=YEAR), Connection())  # another copy of the program
    assert list(clients.overdue()) == ["web"]
    connection.is_closed = True
    assert not clients.overdue()


def test_brief_connection_counts_until_a_renewal_or_for_an_hour(calendar):
    clients = ExpiringClients()
    for name in ("renewed", "gone"):
        clients.add(issue(calendar, name, left=5 * HOUR, lifetime=24 * HOUR), Connection())
    clients.add(issue(calendar, "renewed", left=YEAR), Connection())
    assert list(clients.overdue()) == ["gone"]
    calendar.tick(HOUR)
    assert not clients.overdue()


def test_warnings_are_bounded_and_repeated(calendar, caplog, monkeypatch):
    monkeypatch.setattr("kvstore.net.tls.expiry.WARNING_INTERVAL_S", 1.0)
    clients, connections = ExpiringClients(), [Connection() for _ in range(1000)]
    for number, connection in enumerate(connections):
        clients.add(issue(calendar, str(number // 2), left=HOUR), connection)
    first = warned_users(caplog)
    assert len(set(first)) == len(first) < 500

    async def watch_for_two_intervals():
        await asyncio.wait([asyncio.create_task(clients.watch())], timeout=2.5)

    clock.run(watch_for_two_intervals())
    assert len(warned_users(caplog)) == 3 * len(first)
