"""A node keeps the jobs in the data of earlier builds, and refuses the steps that it could not replay as they did.

Each file in `queues` has the data directory of a cleanly stopped node, a backup and an archive. Their queue `mail` has
jobs whose values name their states. The archive's base has those, and its segments add a job to the queue `other`.

    claims   cluster version 6, when a queue's clients wrote its keys, and there were no delays or schedules
    steps    cluster version 9; also with `crashed`, the directory of a node that was killed right after a step
"""

from pathlib import Path

import pytest
from kvclient import Client

from tests.e2e.clusters import kv_admin
from tests.releases.make_fixture import start
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

CLAIMS, STEPS = (Path(__file__).parent / "queues" / f"{name}.tar.xz" for name in ("claims", "steps"))
with_steps = pytest.mark.parametrize("fixture", [STEPS], ids=["steps"])


def restore(source, node, *options) -> None:
    kv_admin("restore", source, "--data-dir", node.directory, "--bump-revision=0", *options)


@pytest.mark.parametrize("source", ["data", "backup.db", "archive"])
@pytest.mark.parametrize("fixture", [CLAIMS, STEPS], ids=["claims", "steps"])
def test_jobs_in_every_state_are_kept(fixture, source, files, node):
    stops_early = (fixture, source) == (STEPS, "archive")
    if source == "data":
        (files / "data").rename(node.directory)
    else:
        restore(files / source, node, *["--to=12"] * stops_early)
    start(node)
    with Client(node.client_address, timeout=WAIT_S) as client:
        mail = client.queue("mail", ttl=600)
        assert [job.value for job in client.queue("other").jobs()] == [b"late"] * (not stops_early)
        assert [job.value for job in mail.failed().values()] == [b"failed"]
        assert mail.retry_all() == 1
        jobs = [mail.get(timeout=WAIT_S) for _ in range(2)]
        values = {job.value for job in jobs}
        for job in jobs:
            job.finish()
        with mail.get(timeout=WAIT_S) as job:
            assert values | {job.value} == {b"claimed", b"waiting", b"failed"}
        if fixture == STEPS:
            [delayed] = mail.jobs()
            assert (delayed.state, mail.put("again", unique="later")) == ("delayed", delayed.job_id)
            assert mail.cancel(delayed.job_id)
            reports = client.queue("reports")
            for _ in range(2):
                with reports.get(timeout=WAIT_S) as job:
                    assert job.value in (b"tick", b"leap")
            assert reports.schedules().keys() == {"often", "leap"}
        assert len(mail) == 0


@with_steps
def test_directory_with_a_step_still_to_apply_is_refused_with_advice(files, node):
    (files / "crashed").rename(node.directory)
    node.start("--id=1", f"--peers=1={node.peer_address}")
    assert "SIGTERM" in node.wait_exit(status=2)


@with_steps
def test_archiver_takes_a_base_after_steps_that_cannot_be_replayed(files, node):
    (files / "data").rename(node.directory)
    start(node)
    with Client(node.client_address, timeout=WAIT_S) as client:
        client.queue("other").put("new")
    kv_admin("archive", node.client_address, files / "archive", "--once", "--base-hours=1000000")
    node.stop()
    node.wipe()
    restore(files / "archive", node)
    start(node)
    with Client(node.client_address, timeout=WAIT_S) as client:
        assert [job.value for job in client.queue("other").jobs()] == [b"late", b"new"]
