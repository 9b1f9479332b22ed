"""Which directories count as being on a missing volume. Files stand in for the kernel's and systemd's tables."""

import os
import shlex
import shutil
from pathlib import Path

import pytest

from kvstore.cli import server
from kvstore.server.config.settings import StartError
from kvstore.system import mounts, volumes
from kvstore.system.safe_paths import resolve_directory
from kvstore.system.volumes import VolumeNotMounted, describe_unshared_locks
from tests.waiting import block_until


class Machine:
    """A machine with the mount point `point`, whose name needs escaping, and the directory `data` below it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.point = root / "my volume"
        self.data = self.point / "data"
        self.home = root / "home"
        self.units = root / "units"
        for directory in (self.point, self.home, self.units):
            directory.mkdir()
        self.unmount()

    def unmount(self) -> None:
        (self.root / "mountinfo").write_text("1 1 8:1 / / rw - ext4 /dev/sda1 rw\n")

    def mount(self, *, device: str = "8:2", root: object = "/", kind: str = "ext4 /dev/sdb", at: object = "") -> None:
        with (self.root / "mountinfo").open("a") as file:
            mount_id = file.tell()
            file.write(f"{mount_id} 1 {device} {escape(root)} {escape(at or self.point)} rw shared:1 - {kind} rw\n")

    def write_fstab(self, text: str) -> None:
        (self.root / "fstab").write_text(text.format(point=escape(self.point)))

    def use_and_unmount(self, directory: Path | None = None) -> None:
        self.mount()
        resolve_directory(directory or self.data)
        self.unmount()

    def refusal(self, directory: Path | None = None) -> str:
        with pytest.raises(VolumeNotMounted, match=str(self.point)) as refusal:
            resolve_directory(directory or self.data, created=[])
        return str(refusal.value)

    def records(self) -> list[Path]:
        return [path for path in self.home.rglob("*") if path.is_file()]


def escape(path: object) -> str:
    return str(path).replace(" ", r"\040")


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    monkeypatch.setattr(mounts, "MOUNTINFO", tmp_path / "mountinfo")
    monkeypatch.setattr(mounts, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(mounts, "UNIT_DIRECTORIES", (machine.units,))
    monkeypatch.setenv("HOME", str(machine.home))
    return machine


@pytest.mark.parametrize(
    "rest", ["ext4 defaults 0 2", "xfs noauto", "nfs nofail,x-systemd.automount", "ext4", "none bind"]
)
def test_volume_in_fstab_must_be_mounted(machine: Machine, rest: str) -> None:
    machine.write_fstab("# comment\n\n/dev/sdb\t{point}/ " + rest)
    assert "fstab" in machine.refusal()
    assert not machine.data.exists()
    machine.mount()
    resolve_directory(machine.data)


@pytest.mark.parametrize(
    "line",
    [
        "#/dev/sdb {point} ext4",
        "/dev/sdb {point} swap sw",
        "/dev/sdb {point}2 ext4",
        "tmpfs /tmp tmpfs",
        "x",
        "a none b",
    ],
)
def test_other_lines_of_fstab_block_nothing(machine: Machine, line: str) -> None:
    machine.write_fstab(line)
    resolve_directory(machine.data)


def test_volume_of_a_mount_unit_must_be_mounted(machine: Machine) -> None:
    unit = machine.units / "volume.mount"
    unit.write_text(f"[Mount]\nWhat=/dev/sdb\nWhere = {machine.point}\n")
    assert str(unit) in machine.refusal()
    unit.unlink()
    unit.symlink_to(os.devnull)  # as `systemctl mask` does
    resolve_directory(machine.data)


def test_sandbox_of_a_service_is_not_the_volume(machine: Machine) -> None:
    machine.write_fstab("/dev/sdb {point} ext4")
    machine.mount(device="8:1", root=machine.point)
    machine.refusal()


def test_directory_that_fstab_binds_onto_itself_is_mounted(machine: Machine) -> None:
    machine.write_fstab("{point} {point} none bind,nodev,nosuid")
    machine.mount(device="8:1", root=machine.point)
    resolve_directory(machine.data)


@pytest.mark.parametrize(("subvolume", "is_volume"), [(257, True), (256, False)])
def test_nested_subvolume_is_a_volume_but_a_sandbox_is_not(machine: Machine, subvolume: int, is_volume: bool) -> None:
    machine.write_fstab("/dev/sda1 {point} btrfs subvol=@{point}")
    point = escape(machine.point)
    (machine.root / "mountinfo").write_text(
        "1 1 0:30 /@ / rw - btrfs /dev/sda1 rw,subvolid=256,subvol=/@\n"
        f"2 1 0:30 /@{point} {point} rw - btrfs /dev/sda1 rw,subvolid={subvolume}\n"
    )
    assert (volumes.describe_missing_volume(machine.data) is None) == is_volume


def test_dry_run_refuses_a_missing_volume(machine: Machine) -> None:
    machine.write_fstab("/dev/sdb {point} ext4")
    with pytest.raises(StartError, match="no volume is mounted"):
        server.command.main(["--dry-run", "--data-dir", str(machine.data)], standalone_mode=False)


def test_bind_mount_needs_the_volume_of_its_source(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    target = machine.root / "target"
    machine.write_fstab(f"/dev/sdb {{point}} ext4\n{{point}}/data {target} none bind")
    machine.mount(device="8:1", root=machine.data, at=target)
    monkeypatch.setattr(Path, "samefile", lambda one, other: (one, other) == (target, str(machine.data)))
    machine.refusal(target)


@pytest.mark.parametrize("is_mounted", [True, False])
def test_other_volumes_are_not_touched(machine: Machine, monkeypatch: pytest.MonkeyPatch, is_mounted: bool) -> None:
    nas, link = machine.root / "nas", machine.root / "link"
    (nas / "inner").mkdir(parents=True)
    link.symlink_to(nas / "linked")
    machine.write_fstab("".join(f"server:/ {point} nfs\n" for point in (nas, nas / "inner", link)))
    (machine.units / "nas.mount").write_text(f"[Mount]\nWhere={nas}/unit\n")
    if is_mounted:
        machine.mount(device="0:50", kind="nfs server:/", at=nas)
        resolve_directory(nas / "backups")
        monkeypatch.setenv("TMPDIR", str(nas / "tmp"))
    machine.mount()
    monkeypatch.setattr(volumes, "_RECORDS_MAX", 1)
    paths = []

    def spy(function):
        return lambda path, *arguments, **options: paths.append(str(path)) or function(path, *arguments, **options)

    with monkeypatch.context() as patch:
        for name in ("stat", "lstat", "readlink", "scandir", "listdir"):
            patch.setattr(os, name, spy(getattr(os, name)))
        resolve_directory(machine.data, created=[])
    assert [path for path in paths if path.startswith(str(nas))] == []


def test_mount_point_may_be_listed_by_a_link(machine: Machine) -> None:
    (machine.home / "link").symlink_to(f"../{machine.point.name}")
    (machine.home / "loop").symlink_to("loop")
    machine.write_fstab(f"/dev/sdc {machine.home}/loop ext4\n/dev/sdb {machine.home}/link ext4")
    machine.refusal()
    machine.mount()
    resolve_directory(machine.data)


def test_store_below_a_noauto_entry_stays_usable(machine: Machine) -> None:
    machine.data.mkdir()
    (machine.data / "state.db").touch()
    machine.write_fstab("/dev/sdb {point} ext4 nofail")
    machine.refusal()
    machine.write_fstab("/dev/sdb {point} ext4 noauto")
    resolve_directory(machine.data)


def test_remembered_volume_must_be_mounted_until_the_remedy_is_followed(machine: Machine) -> None:
    machine.use_and_unmount()
    resolve_directory(machine.point / "other")
    program, *records = shlex.split(machine.refusal().partition("run: ")[2])
    assert program == "rm"
    for record in records:
        os.unlink(record)
    resolve_directory(machine.data)


def test_links_to_and_on_the_volume_are_followed(machine: Machine) -> None:
    to_volume, on_volume = machine.root / "link", machine.point / "link"
    to_volume.symlink_to(machine.data)
    on_volume.symlink_to(machine.root / "elsewhere")
    machine.use_and_unmount(to_volume)
    machine.use_and_unmount(on_volume)
    on_volume.unlink()
    for path in (to_volume, machine.data, on_volume):
        machine.refusal(path)

    to_volume.unlink()
    to_volume.symlink_to(machine.root / "elsewhere")
    resolve_directory(to_volume)


def test_hidden_copy_is_refused_but_data_that_was_moved_there_is_used(machine: Machine) -> None:
    database = machine.data / "state.db"
    machine.data.mkdir()
    database.touch()
    machine.use_and_unmount()
    machine.refusal()

    (record,) = machine.records()
    block_until(lambda: database.touch() or database.stat().st_ctime_ns > record.stat().st_mtime_ns)
    resolve_directory(machine.data)
    assert not machine.records()


def test_other_machine_with_the_same_home_is_not_blocked(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.use_and_unmount()
    with monkeypatch.context() as patch:
        patch.setattr(os, "uname", lambda: os.uname_result(("Linux", "other", "", "", "")))
        resolve_directory(machine.data)
    machine.refusal()


@pytest.mark.parametrize("problem", ["missing", "unwritable", "of another user"])
def test_unusable_home_blocks_nothing(machine: Machine, monkeypatch: pytest.MonkeyPatch, problem: str) -> None:
    if problem == "missing":
        machine.home.rmdir()
    elif problem == "unwritable":
        (machine.home / ".local").touch()
    else:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    machine.mount()
    volumes.require_mounted(machine.data)
    assert not list(machine.home.rglob("kvstore"))


def test_temporary_directories_get_no_record(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(machine.point))
    machine.use_and_unmount()
    assert not machine.records()


def test_directory_may_move_from_a_ram_disk_to_the_disk(machine: Machine) -> None:
    machine.mount(kind="tmpfs tmpfs")
    resolve_directory(machine.data)
    machine.unmount()
    resolve_directory(machine.data)


@pytest.mark.long
def test_records_of_deleted_directories_are_dropped_first(machine: Machine) -> None:
    machine.mount()
    resolve_directory(machine.data, created=[])
    for number in range(600):
        shutil.rmtree(resolve_directory(machine.point / str(number), created=[]))
    assert len(machine.records()) < 300
    machine.unmount()
    machine.refusal()


@pytest.mark.parametrize(
    ("kind", "is_refused"),
    [
        ("fuse.sshfs me@server:/data", True),
        ("fuse.s3fs s3fs", True),
        ("fuse.sshfs :/Users/me", False),  # a laptop's folder in its virtual machine
        ("virtiofs host", False),
        ("fuse.fuse-overlayfs overlay", False),
        ("nfs4 server:/home", False),
    ],
)
def test_file_system_without_shared_locks_is_recognized(machine: Machine, kind: str, is_refused: bool) -> None:
    machine.mount(kind=kind)
    assert (describe_unshared_locks(machine.data) is not None) == is_refused
