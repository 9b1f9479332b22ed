"""The queues in the data of earlier builds become ordinary keys, and steps that are still to be replayed are refused.

Each file in `queues` has the data directory of a cleanly stopped node, a backup and an archive. Their queue `mail` has
jobs whose values name their states. The archive's base has those, and its segments add a job to the queue `other`.

    claims   cluster version 6, when a queue's clients wrote its keys, and there were no delays or schedules
    steps    cluster version 9; also with `crashed`, the directory of a node that was killed right after a step
"""

from pathlib import Path
from subprocess import CalledProcessError
from threading import Event

import pytest
from kvclient import Client
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import RequestOp, TxnRequest

from kvstore.admin.archiver import Archiver
from kvstore.admin.check import check_log, check_state
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import Location
from kvstore.admin.quorum_loss import salvage
from kvstore.state.errors import UnknownCommand
from tests.e2e.clusters import kv_admin
from tests.releases.make_fixture import start
from tests.state.helpers import apply_batches, entry, new_store
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

CLAIMS, STEPS = (Path(__file__).parent / "queues" / f"{name}.tar.xz" for name in ("claims", "steps"))
with_steps = pytest.mark.parametrize("fixture", [STEPS], ids=["steps"])


def restore(source, node, *options) -> None:
    kv_admin("restore", source, "--data-dir", node.directory, "--bump-revision=0", *options)


def values_under(client: Client, prefix: str) -> set[bytes]:
    return {pair.value for pair in client.get(prefix, prefix=True)}


@pytest.mark.parametrize("source", ["data", "backup.db", "archive"])
@pytest.mark.parametrize("fixture", [CLAIMS, STEPS], ids=["claims", "steps"])
def test_jobs_are_kept_as_keys(fixture, source, files, node):
    stops_early = (fixture, source) == (STEPS, "archive")
    if source == "data":
        (files / "data").rename(node.directory)
        assert check_log(node.directory).ok, "steps that have been applied do no harm"
    else:
        restore(files / source, node, *["--to=12"] * stops_early)
    start(node)
    with Client(node.client_address, timeout=WAIT_S) as client:
        assert (b"late" in values_under(client, "other/")) != stops_early
        assert values_under(client, "mail/") >= {b"claimed", b"waiting", b"failed"}
        client.delete("mail/", prefix=True)
        assert not values_under(client, "mail/")


@pytest.mark.parametrize("nesting", range(3))
def test_step_is_refused_in_any_branch(nesting):
    store, request = new_store(), TxnRequest(success=[RequestOp.FromString(b"\xaa\x02\x00")])  # field 37, empty
    for _ in range(nesting):
        request = TxnRequest(failure=[RequestOp(request_txn=request)])
    with pytest.raises(UnknownCommand, match="queue step"):
        apply_batches(store, CommandBatch(entries=[entry(request)], version=11))


@with_steps
def test_directory_with_a_step_still_to_apply_is_refused_with_advice(files, node):
    (files / "crashed").rename(node.directory)
    log, *state = check_log(node.directory), *check_state(node.directory)
    assert not log.ok
    assert all(result.ok for result in state)
    node.start("--id=1", f"--peers=1={node.peer_address}")
    assert "SIGTERM" in log.detail
    assert log.detail in node.wait_exit(status=2)
    with pytest.raises(AdminError, match="SIGTERM"):
        salvage(node.directory, files / "salvaged.db")


@with_steps
def test_archiver_takes_a_base_after_steps_that_cannot_be_replayed(files, node):
    (files / "data").rename(node.directory)
    start(node)
    with Client(node.client_address, timeout=WAIT_S) as client:
        client.put("other/new", "new")
        archiver = Archiver(client, Location(str(files / "archive")), base_interval_s=1e10, keep_s=1e10)
        archiver.run(Event(), once=True)
    assert not archiver.report.problems, "an operator would delete a file that is reported as damaged"
    node.stop()
    node.wipe()
    new_base = max((files / "archive").glob("*.base"))
    intact = new_base.read_bytes()
    new_base.write_bytes(intact[:-1])
    with pytest.raises(CalledProcessError) as verification:
        kv_admin("spans", files / "archive", "--verify")
    assert verification.value.returncode == 1
    assert "--to 12," in verification.value.stderr
    assert new_base.name in verification.value.stderr, "what follows the steps is verified too"
    new_base.write_bytes(intact)
    restore(files / "archive", node)
    start(node)
    with Client(node.client_address, timeout=WAIT_S) as client:
        assert values_under(client, "other/") >= {b"late", b"new"}
