"""`kv-client locks` reads the keys of many locks together."""

from collections import Counter

from kvclient._connection.grpc import Connection


def test_listing_takes_fewer_requests_than_there_are_locks(cli, monkeypatch):
    lease = cli.ok("lease", "grant", "600").decode().strip()
    for number in range(20):
        cli.ok("put", f"lock{number}/{int(lease, 16):x}", "", "--lease", lease)
    requests: Counter[str] = Counter()
    start = Connection.open

    def count(connection, method, *arguments, **options):
        requests[method] += 1
        return start(connection, method, *arguments, **options)

    monkeypatch.setattr(Connection, "open", count)
    assert len(cli.ok("locks").splitlines()) == 20
    assert requests.total() < 10
