"""A command that fails late, as in writing its output, never claims that it changed nothing if it did."""

import io
import shlex
import sys

import pytest
from kvcli.common import ExitCode
from kvcli.program import main
from kvclient import Client
from kvclient.errors import Code, Unavailable
from kvclient.types import Auth

from tests.client.cli.runner import CliRunner
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

# In this order, each succeeds except for its output.
WRITES = [
    "put k 1",
    "incr k",
    "cas k 2 3",
    "edit k",
    "txn txn.txt",
    "import keys.jsonl -o json",
    "rollback k --yes -o json",
    "cp k copy",
    "del k",
    "lease grant 600",
    "lease revoke a",
    "lock door",
    "elect chief me",
    "group join web me",
    "user add root:password",
    "user passwd root",
    "role add root",
    "role grant-permission root read k",
    "role revoke-permission root k",
    "user grant-role root root",
    "auth enable",
    "auth disable --user root:password",
    "user revoke-role root root",
    "user delete root",
    "role delete root",
    "compaction 2",
    "member add --learner --id 2 127.0.0.1:1",
    "member update 2 127.0.0.1:2",
    "member remove 2",
    "move-leader 1",
    "finalize-upgrade",
    "alarm disarm -o json",
    "bench put --duration 0.05 --inflight 1",
]
READS = [
    "get k",
    "ls",
    "export",
    "history k",
    "diff k --since 1",
    "watch k --rev 1",
    "rollback k --dry-run",
    "import keys.jsonl --dry-run",
    "txn read.txt",
    "locks -o json",
    "elect --listen chief",
    "group list web -o json",
    "lease list",
    "lease timetolive a",
    "user list -o json",
    "role list -o json",
    "auth status",
    "status",
    "health",
    "wait k",
    "mv k moved --dry-run",
    "member list",
    "alarm list -o json",
    "usage",
    "hashkv",
    "callers",
]


@pytest.mark.long
@pytest.mark.parametrize("streams", [["stdout"], ["stdout", "stderr"]], ids="+".join)
def test_exit_code_tells_whether_a_command_may_have_written(monkeypatch, tmp_path, streams):
    def run(command):
        with open("/dev/full", "w") as stdout, open("/dev/full", "w") as stderr, monkeypatch.context() as patch:
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"password\n")))
            for name, full in zip(streams, (stdout, stderr), strict=False):
                patch.setattr(sys, name, full)
            with pytest.raises(SystemExit) as exit_:
                main([*shlex.split(command), "--endpoints", cluster.endpoints[0], "--timeout", str(WAIT_S)])
        return exit_.value.code

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("VISUAL", "echo 4 >")
    (tmp_path / "txn.txt").write_text("\nput k 5\n")
    (tmp_path / "read.txt").write_text("mod(k) > 0\n\nget k\n")
    (tmp_path / "keys.jsonl").write_text('{"key": "k", "value": "6"}')
    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        client.put("k", "0")
        client.grant_lease(600, lease_id=0xA)
        assert [command for command in READS if run(command) != ExitCode.FAILED] == []
        assert [command for command in WRITES if run(command) != ExitCode.UNKNOWN_OUTCOME] == []
        assert [change.value for change in client.history("k")] == [*b"0 1 2 3 4 5 6 5".split(), None]


def test_failure_after_the_first_of_several_writes_is_not_reported_as_no_change(monkeypatch):
    def refuse(_auth):
        raise Unavailable(code=Code.UNAVAILABLE, message="connection refused", endpoint="unix:///nowhere")

    monkeypatch.setattr(Auth, "enable", refuse)
    with InProcessCluster(nodes=1) as cluster:
        cli = CliRunner(monkeypatch, KV_ENDPOINTS=cluster.endpoints[0])
        cli.ok("user", "add", "root:password")
        assert cli("auth", "enable").code == ExitCode.UNKNOWN_OUTCOME  # it has created and granted the role
        assert cli("auth", "enable").code == ExitCode.FAILED
