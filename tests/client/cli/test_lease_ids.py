"""A lease id that a command prints either names the same lease in every other command, or is refused."""

import json
import re

import pytest
from kvcli.common import ExitCode
from kvclient._connection.calls import new_lease_id

from kvstore.api.pipeline.write_path import random_lease_id
from tests.client.cli.runner import CliRunner

pytestmark = pytest.mark.slow


@pytest.fixture
def cli(monkeypatch, endpoint):
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


@pytest.mark.parametrize("lease_id", [7, 10, 16, 0x1234567890123456, 1_700_000_000_000_000, 0x694DA2E2CE506203])
def test_hexadecimal_id_is_accepted_as_printed(cli, client, lease_id):
    client.put("k", "v", lease=client.grant_lease(600, lease_id=lease_id))
    printed = cli.ok("lease", "list").decode().strip()
    assert int(printed, 16) == lease_id
    assert printed in cli.ok("get", "k", "-o", "table").decode().split()
    assert cli.ok("txn", stdin=f"lease(k) = {printed}".encode()) == b"SUCCESS\n"
    cli.ok("put", "--lease", printed, "other", "v")
    assert sorted(cli.ok("lease", "timetolive", "--keys", printed).split()[1:]) == [b"k", b"other"]
    cli.ok("lease", "keep-alive", "--once", printed)
    cli.ok("lease", "revoke", printed)
    assert client.get("k") is None


def test_generated_id_is_never_mistaken_for_a_decimal_number():
    """Other programs print ids without a leading zero, for example in the key of a lock."""
    for generate in (new_lease_id, random_lease_id):
        assert not any(f"{generate():x}".isdecimal() for _ in range(50_000))


@pytest.mark.parametrize("lease_id", [10, 1234, 1_700_000_000_000_000])
def test_decimal_id_from_json_never_names_another_lease(cli, client, lease_id):
    client.put("k", "v", lease=client.grant_lease(600, lease_id=lease_id))
    client.put("other", "v", lease=client.grant_lease(600, lease_id=int(str(lease_id), 16)))
    printed = str(json.loads(cli.ok("get", "k", "-o", "json"))["kvs"][0]["lease"])
    for line in ("put new v --lease", "lease revoke", "lease timetolive", "lease keep-alive --once"):
        assert cli(*line.split(), printed).code == ExitCode.USAGE, line

    refused = cli("txn", stdin=f"lease(k) = {printed}".encode())
    assert refused.code == ExitCode.USAGE
    for key, advised in zip(["k", "other"], re.findall(r"write (\w+)", refused.err), strict=True):
        assert cli.ok("txn", stdin=f"lease({key}) = {advised}".encode()) == b"SUCCESS\n"
