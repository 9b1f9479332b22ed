"""`kv-client ls`, `cp`, `mv`, `wait` and `health` for a user who may use only some keys."""

import pytest
from kvcli.common import ExitCode

from tests.client.cli.runner import CliRunner, error_line
from tests.client.cli.test_copying import run_undo

pytestmark = pytest.mark.slow

SETUP = b"""
put billing/k v
put hidden/k v
put log/1 v
put log/2/k v
put log/3 v
put log/4 v
put motd hello
put shop/hidden/k v
put shop/prod/k v
put shop/test/k v
put upload/k v
user add root:root
user add web:web
role add web
role add more
user grant-role web web
user grant-role web more
role grant-permission web readwrite --prefix billing/
role grant-permission web readwrite --prefix shop/prod/
role grant-permission more read --prefix shop/prod/k*
role grant-permission more read --prefix shop/test/
role grant-permission more read --prefix empty/
role grant-permission more read --prefix vacant/mine/
role grant-permission web read log/2 log/4
role grant-permission web readwrite motd
role grant-permission web write --prefix upload/
auth enable
"""


@pytest.fixture
def cli(monkeypatch, endpoint) -> CliRunner:
    CliRunner(monkeypatch, KV_ENDPOINTS=endpoint).ok("batch", stdin=SETUP)
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint, KV_USER="web", KV_PASSWORD="web")


def test_ls_lists_what_the_user_may_read(cli):
    assert cli.ok("ls").split() == [b"billing/", b"log/", b"motd", b"shop/"]
    assert cli.ok("ls", "shop").split() == [b"shop/prod/", b"shop/test/"]
    assert cli.ok("ls", "log/").split() == [b"log/2/", b"log/3"]
    assert cli.ok("ls", "motd") == b"motd\n"
    assert cli("ls", "empty").code == cli("ls", "vacant").code == ExitCode.NEGATIVE_RESULT
    for folder in ("hidden", "upload/", "missing"):
        assert "permission denied" in error_line(cli("ls", folder).err)


def test_other_commands_need_only_the_keys_that_they_name(cli):
    cli.ok("health")
    anonymous = cli("health", "--user", "")
    assert anonymous.code == cli("health", "--user", "web:wrong").code == ExitCode.FAILED
    assert "--user" in error_line(anonymous.err)
    assert cli("wait", "hidden/k", "--absent").code == ExitCode.FAILED

    before = cli.ok("--user", "root:root", "export")
    for line in ("mv billing shop/prod/old", "mv motd billing/", "cp shop/test billing/test", "cp billing/k motd"):
        run_undo(cli, cli.ok(*line.split(), "--yes").decode())
    for line in ("mv shop/test billing/test", "cp shop billing/shop", "cp billing hidden"):
        assert "permission denied" in error_line(cli(*line.split()).err)
    assert cli.ok("--user", "root:root", "export") == before


def test_rollback_of_half_a_move_gives_commands_that_the_user_may_run(cli):
    cli.ok("mv", "shop/prod/", "billing/moved/")
    refused = cli("rollback", "--prefix", "billing/", "--yes")
    assert refused.code == ExitCode.FAILED
    run_undo(cli, refused.err.rpartition("all of it: ")[2])
    assert cli.ok("get", "--many", "shop/prod/k") == b"shop/prod/k\nv\n"
    assert cli.ok("ls", "billing") == b"billing/k\n"


def test_folder_that_the_user_may_not_read_is_not_taken_for_absent(cli):
    cli.ok("del", "motd")
    denied = cli("wait", "motd", "--absent", "--timeout", "30")
    assert (denied.code, "'motd/'" in denied.err) == (ExitCode.FAILED, True)
    cli.ok("wait", "empty/", "--absent")
