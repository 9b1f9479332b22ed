"""A command that does nothing says so. It fails too, unless what it was asked for is already true."""

from itertools import product

import pytest
from kvcli.program import main
from kvclient import Client

from tests.cli.test_help import paths_of
from tests.client.cli.runner import CliRunner, error_line
from tests.virtual.threaded import InProcessCluster

pytestmark = pytest.mark.slow

# Command lines that find nothing to do in an empty store, by their exit codes.
WITHOUT_EFFECT = {
    0: "del k, del --prefix k, diff k --since 1, diff --prefix k --since 1, export, edit k, usage k, "
    "alarm disarm, auth disable, finalize-upgrade, move-leader 1, quota remove k, wait k --absent",
    1: "get k, ls k, export k, cas k a b, history k, rollback k, exec --prefix k -- false, lease timetolive 7, "
    "lease keep-alive 7, cp k l, mv k/ l/, wait k --timeout 0",
    2: "put k -, txn, batch, import, user passwd u, context use c, context remove c",
    3: "compaction 99, lease revoke 7, member promote 7, member remove 7, member update 7 a:1, auth enable, "
    "user get u, user delete u, user grant-role u r, user revoke-role u r, role get r, role delete r, "
    "role grant-permission r read k, role revoke-permission r k",
}
# Scripts take no output for an empty list, as with etcdctl.
EMPTY_LISTS = (
    "get --prefix k, ls, locks, alarm list, lease list, user list, role list, group list g, context list -o plain, "
    "quota list -o plain"
)
ALWAYS_ACT = (
    "incr, watch, lock, elect, group join, lease grant, user add, role add, member add, member list, auth status, "
    "health, status, hashkv, callers, bench, context add, quota set"
)


@pytest.fixture
def cli(monkeypatch):
    with InProcessCluster(nodes=1) as cluster:
        yield CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoints[0], VISUAL="true")


def test_every_command_is_classified():
    lines = ", ".join([*WITHOUT_EFFECT.values(), EMPTY_LISTS, ALWAYS_ACT]).split(", ")
    for path in paths_of(main):
        assert any(tuple(line.split()[: len(path)]) == path for line in lines), path


@pytest.mark.usefixtures("patient_short_waits")
def test_command_without_effect_says_so(cli):
    wrong = {}
    for code, lines in WITHOUT_EFFECT.items():
        for line in lines.split(", "):
            result = cli(*line.split())
            if result.code != code or not (result.out or result.err):
                wrong[line] = result
    assert not wrong, list(wrong)
    for line in EMPTY_LISTS.split(", "):
        assert cli.ok(*line.split()) == b""


@pytest.mark.long
@pytest.mark.parametrize("is_compacted", [False, True])
def test_rollback_of_a_wrong_name_fails(cli, is_compacted):
    cli.ok("put", "shop/prod/k", "good")
    cli.ok("put", "shop/prod/k", "bad")
    if is_compacted:
        cli.ok("compaction", "2")
    names = ["shop/prod/", "shop/prod", "shop/prod/typo", "--prefix shop/typo/", "--prefix shop/prod/k"]
    for name, target, mode in product(names, ["", "--to 2", "--change 3"], ["--yes", "--dry-run", "--yes -o json"]):
        line = f"rollback {name} {target} {mode}"
        result = cli(*line.split())
        assert result.code in (1, 3), line
        if name == "shop/prod/":
            assert "--prefix" in error_line(result.err), line


def test_rollback_can_be_repeated(cli):
    cli.ok("put", "shop/k", "good")
    cli.ok("put", "shop/k", "bad")
    for line in ("shop/k --to 2", "--prefix shop --to 2", "shop/k --change 3", "shop/k --change 2"):
        cli.ok("rollback", "--yes", *line.split())
        assert b"nothing" in cli.ok("rollback", "--yes", *line.split())


def test_rollback_that_deleted_all_keys_can_be_repeated(cli):
    for name in ("shop/k", "--prefix shop"):
        cli.ok("put", "shop/k", "new")
        cli.ok("rollback", "--yes", "--to", "1", *name.split())
        assert b"nothing" in cli.ok("rollback", "--yes", "--to", "1", *name.split())


def test_export_does_not_take_its_file_for_the_folder(cli, tmp_path):
    assert cli("export", str(tmp_path / "prod"), "--prefix", "out.yaml").code == 2


def test_rollback_that_cannot_restore_its_temporary_key_fails(cli):
    cli.ok("put", "k", "good")
    cli.ok("put", "k", "bad", "--ttl", "600")
    for target in ("", "--to 2", "--change 3"):
        result = cli("rollback", "k", "--yes", *target.split())
        assert (result.code, "lease" in result.err) == (1, True), target


def test_watch_of_a_folder_suggests_prefix(cli, monkeypatch):
    def stop(*_arguments, **_options):
        raise SystemExit

    monkeypatch.setattr(Client, "watch", stop)
    refused = cli("watch", "shop/")
    assert (refused.code, "--prefix shop/" in refused.err) == (2, True)
    cli.ok("watch", "--prefix", "shop/")
    cli.ok("watch", "shop/k")
    cli.ok("put", "shop/", "a key with this very name")
    cli.ok("watch", "shop/")
