"""What a revision or a time restores if access control changed near it, or if a clock was ahead."""

import json
import re
import time
from contextlib import closing, suppress
from datetime import datetime
from functools import partial
from random import Random

import pytest
from kvclient import Client
from kvclient.errors import OutOfRange
from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.admin.archive import AmbiguousTime, Archive, _entries_up_to, _PassedRevision, _Place, _StandIn
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import StorageUnavailable, temporary_file
from kvstore.state.database.connection import open_state
from kvstore.state.store import Store
from tests.admin.archives import rigged, to_datetime
from tests.cli.test_admin import admin
from tests.seeds import seeds
from tests.state.accounts import auth_entry
from tests.state.helpers import apply_batches, new_store
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1, auto_compaction_retention="0")]


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "archive"


@pytest.fixture
def rig(kv_client, directory, monkeypatch):
    monkeypatch.setattr("kvstore.cli.admin.archive.Client", partial(Client, timeout=WAIT_S))
    with rigged(kv_client, str(directory)) as rig:
        rig.start()
        assert rig.step().is_whole
        yield rig


def restore_access(rig, to) -> tuple[int, bool, list[str]]:
    """Return the revision of a restore, whether authentication is enabled, and the roles."""
    with temporary_file() as directory:
        Archive(rig.storage, rig.warnings.append).restore(to, directory)
        with closing(open_state(directory / "state.db")) as connection:
            store = Store(connection)
            return store.revision, store.auth.is_enabled, sorted(set(store.auth.roles) - {"root"})


def mark(rig) -> datetime:
    """Return a time on the cluster's clock that is after all writes so far, and before all later writes."""
    rig.clock_offset_h += 2 / 3600
    return to_datetime(round(time.time() * 1000 + rig.clock_offset_h * 3.6e6) - 1000)


@pytest.mark.parametrize("segments", ["one", "many"])
def test_revision_has_the_access_control_from_just_before_the_next_write(rig, segments):
    auth, put = rig.client.auth, partial(rig.client.put, "k", "v")
    for step in (
        partial(auth.add_role, "early"),
        put,
        partial(auth.delete_role, "early"),
        partial(auth.add_role, "between"),
        put,
        put,
        partial(auth.add_role, "late"),
    ):
        step()
        if segments == "many":
            rig.step()
    rig.step()
    roles = [restore_access(rig, revision)[2] for revision in range(1, 5)]
    assert roles == [["early"], ["between"], ["between"], ["between", "late"]]
    assert not rig.warnings


def test_restore_is_not_open_if_authentication_was_enabled_before_the_next_write(kv_cluster, rig):
    rig.client.put("k", "earlier")
    earlier = mark(rig)
    rig.client.put("k", "good")
    good = mark(rig)
    rig.client.auth.add_user("root", "password")
    rig.client.auth.grant_role("root", "root")
    rig.client.auth.add_role("needed")
    rig.client.auth.enable()
    with Client(kv_cluster.endpoints, user="root", password="password", timeout=WAIT_S) as rig.client:
        enabled = mark(rig)
        rig.client.auth.delete_role("needed")
        rig.client.put("k", "oops")
        rig.start()
        rig.step()
    assert restore_access(rig, 3) == restore_access(rig, good) == (3, True, [])
    assert restore_access(rig, enabled) == (3, True, ["needed"])  # a time can undo a mistake in the access control
    assert restore_access(rig, 2) == restore_access(rig, earlier) == (2, False, [])


def test_revision_gives_each_node_the_same_state_while_the_archive_grows(rig, tmp_path):
    revision = rig.put("a")
    first, _ = Archive(rig.storage).restore(revision, tmp_path)
    rig.client.lease(60)
    rig.put("b")
    with temporary_file() as directory:
        assert Archive(rig.storage).restore(revision, directory)[0] == first


def test_auth_changes_in_the_slot_of_the_write_count():
    put, roles = Entry(put={"key": b"k"}), [auth_entry(role_add={"name": name}) for name in "ab"]
    batch = CommandBatch(entries=[put, roles[0], put, roles[1]])
    store = new_store()
    with pytest.raises(_PassedRevision) as passed:
        apply_batches(store, _StandIn(batch, entries=_entries_up_to(batch, store, 2, _Place(0, 3))))
    assert passed.value.place == (0, 2)
    store = new_store()
    apply_batches(store, _StandIn(batch, entries=_entries_up_to(batch, store, 2, _Place(0, 1))))
    assert (store.revision, [*store.auth.roles]) == (2, ["a"])


@pytest.mark.parametrize("damage", ["deleted", "altered"])
@pytest.mark.parametrize("has_later_base", [False, True])
def test_revision_is_refused_if_an_auth_change_may_be_lost(rig, directory, tmp_path, damage, has_later_base):
    revision = rig.put("a")
    rig.client.auth.add_role("lost")
    rig.put("oops")
    lost = directory / rig.files("log")[-1].name
    lost.unlink() if damage == "deleted" else lost.write_bytes(lost.read_bytes()[1:])
    if has_later_base:
        assert rig.step().is_whole
    refused = admin("restore", directory, "--data-dir", tmp_path / "new", "--to", revision)
    assert refused.exit_code == 3
    advised = re.search(r"--to (\S+Z)", refused.output)[1]
    followed = admin("restore", directory, "--data-dir", tmp_path / "new", "--to", advised)
    assert (followed.exit_code, f"at revision {revision}," in followed.output) == (0, True)


def test_revision_is_refused_while_the_next_segment_is_unreachable(rig, monkeypatch):
    revision = rig.put("a")
    rig.put("oops")
    later, read = rig.files("log")[-1], rig.storage.read

    def read_all_but_later(name):
        if name == later.name:
            raise StorageUnavailable(f"no {name}")
        return read(name)

    monkeypatch.setattr(rig.storage, "read", read_all_but_later)
    with pytest.raises(StorageUnavailable):
        rig.restore(revision)


# A clock that was ahead


class Timeline:
    """Writes keys under a clock that is `error_h` ahead, and records the true revision at times between the writes."""

    def __init__(self, rig, *, is_archiver_running: bool) -> None:
        self.rig, self.is_archiver_running = rig, is_archiver_running
        self.true_h = rig.clock_offset_h
        self.marks: list[tuple[datetime, int]] = []

    def wait(self, hours: float, error_h: float = 0) -> None:
        self.true_h += hours
        self.rig.clock_offset_h = self.true_h + error_h

    def write(self, count: int, *, error_h: float = 0, pause_h: float = 0.002) -> None:
        for _ in range(count):
            self.wait(pause_h, error_h)
            revision = self.rig.client.put("k", "v").revision
            now_ms = time.time() * 1000 + self.true_h * 3.6e6
            now, soon = to_datetime(round(now_ms)), to_datetime(round(now_ms + pause_h / 2 * 3.6e6))
            # After a short pause, this write can come before the time of an earlier mark.
            self.marks = [(moment, revision if moment > now else earlier) for moment, earlier in self.marks]
            self.marks.append((soon, revision))
            if self.is_archiver_running:
                self.rig.archiver.follow()

    def look_up(self) -> list[str]:
        """Look up each time in the store and in the archive. Return a letter for each: right, or refused (x)."""
        self.rig.archiver.follow()
        # Messages show the time in a segment's name, so to the archive that millisecond means the segment's revision.
        segments = {to_datetime(file.time_ms): file.revision for file in self.rig.files("log")}
        outcomes = []
        for find, named in ((self.rig.client.revision_at, {}), (lambda moment: self.rig.restore(moment)[0], segments)):
            letters = ""
            for moment, revision in self.marks:
                letter = "x"
                with suppress(OutOfRange, AdminError):
                    assert find(moment) == named.get(moment, revision)
                    letter = "r"
                letters += letter
            outcomes.append(letters)
        return outcomes


@pytest.mark.parametrize("is_archiver_running", [False, True])
@pytest.mark.parametrize("error_h", [0.1, 24])
def test_only_the_times_of_the_wrong_clock_are_refused(rig, is_archiver_running, error_h):
    timeline = Timeline(rig, is_archiver_running=is_archiver_running)
    timeline.write(3)
    timeline.write(2, error_h=error_h)
    timeline.write(3)
    timeline.wait(0.002)
    assert timeline.look_up() == ["rrxxxrrr"] * 2
    with pytest.raises(OutOfRange, match=r"revision 4\b.*revision 6\b"):
        rig.client.rollback("k", timeline.marks[3][0])


@pytest.mark.parametrize("error_h", [0.012, 24])
def test_correction_counts_before_any_write_has_recorded_it(rig, error_h):
    timeline = Timeline(rig, is_archiver_running=False)
    timeline.write(2, pause_h=0.0003)
    timeline.write(2, pause_h=0.0003, error_h=error_h)
    timeline.wait(0.0003)
    assert rig.client.revision_at(timeline.marks[0][0]) == 2
    with pytest.raises(OutOfRange, match="ambiguous"):
        rig.client.revision_at(timeline.marks[2][0])
    assert rig.client.revision_at("0s") == 5


@pytest.mark.parametrize("pause_h", [0.002, 5])
def test_clock_that_was_ahead_from_the_beginning_is_not_trusted(rig, pause_h):
    timeline = Timeline(rig, is_archiver_running=False)
    timeline.write(3, error_h=1, pause_h=pause_h)
    timeline.write(2)
    timeline.wait(0.002)
    assert timeline.look_up() == ["xxxrr"] * 2


def test_time_in_the_name_of_a_segment_gives_its_revision_even_if_the_clock_was_ahead(rig):
    timeline = Timeline(rig, is_archiver_running=False)
    timeline.write(1)
    timeline.write(1, error_h=1)
    rig.archiver.follow()
    shown_ms = rig.files("log")[-1].time_ms
    timeline.write(2)
    rig.archiver.follow()
    assert rig.files("log")[-1].time_ms < shown_ms, "the clock was not set back"
    assert rig.restore(to_datetime(shown_ms))[0] == 3
    for other_ms in (shown_ms - 1, shown_ms + 1):
        with pytest.raises(AdminError, match="does not cover"):
            rig.restore(to_datetime(other_ms))


def test_archive_knows_of_a_correction_from_the_clock_of_the_machine(rig):
    rig.clock_offset_h = 24
    rig.client.put("k", "v")
    rig.clock_offset_h = 0
    rig.archiver.follow()
    with pytest.raises(AmbiguousTime):
        rig.restore(to_datetime(int(time.time() * 1000) - 1))


def test_compaction_does_not_hide_a_wrong_clock(rig):
    timeline = Timeline(rig, is_archiver_running=False)
    timeline.write(1)
    rig.clock_offset_h += 24
    rig.client.maintenance.compact(rig.client.put("other", "v").revision)
    timeline.write(1, error_h=24)
    timeline.write(1)
    with pytest.raises(OutOfRange, match="ambiguous"):
        rig.client.rollback("k", timeline.marks[1][0])


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(range(6), "generated", per_run=5))
def test_time_gives_the_true_revision_or_is_refused(rig, seed):
    rng = Random(seed)
    timeline = Timeline(rig, is_archiver_running=seed % 2 == 0)
    for _ in range(2):
        timeline.write(rng.randint(1, 3), pause_h=rng.choice([0.002, 1]))
        error_h = rng.choice([0.5, 3, 720])
        for _ in range(rng.randint(1, 3)):  # the clock may be wrong for longer than it is ahead
            timeline.write(2, error_h=error_h, pause_h=rng.choice([0.002, 1]))
            if rng.random() < 0.5:
                rig.step()
        timeline.write(2)
    timeline.wait(0.002)
    assert timeline.look_up()[0].endswith("rr")


# The exit status of a single run


def once(kv_cluster, directory):
    return admin("archive", kv_cluster.endpoint(1), directory, "--once")


@pytest.mark.kv_cluster(nodes=1, log_retention_slots=100)
def test_single_run_reports_a_gap_once(kv_cluster, kv_client, directory):
    assert once(kv_cluster, directory).exit_code == 0
    while not kv_client.maintenance.read_log(50).is_truncated:
        kv_client.put("k", "v")
    assert [once(kv_cluster, directory).exit_code for _ in range(2)] == [1, 0]


def test_single_run_reports_a_damaged_file(kv_cluster, kv_client, directory):
    for _ in range(2):
        kv_client.put("k", "v")
        assert once(kv_cluster, directory).exit_code == 0
    (damaged,) = directory.glob("*.base")
    damaged.write_bytes(b"rubbish")
    result = once(kv_cluster, directory)
    assert (result.exit_code, damaged.name in result.output) == (1, True)


@pytest.mark.parametrize("name", ["archive.json", "retention.json"])
def test_file_of_another_program_is_not_overwritten(kv_cluster, directory, name):
    directory.mkdir(mode=0o700)
    (directory / name).write_text(json.dumps({"photos": 7}))
    assert once(kv_cluster, directory).exit_code == 3
    assert {path.name: json.loads(path.read_text()) for path in directory.iterdir()} == {name: {"photos": 7}}
