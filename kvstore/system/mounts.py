"""Reads which file systems are mounted, and which file systems the machine is configured to mount.

Only Linux is supported. Elsewhere, and in a chroot without /proc, the table of mounted file systems is empty.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

MOUNTINFO: Final = Path("/proc/self/mountinfo")
FSTAB: Final = Path("/etc/fstab")
UNIT_DIRECTORIES: Final = (
    Path("/usr/lib/systemd/system"),
    Path("/usr/local/lib/systemd/system"),
    Path("/run/systemd/system"),
    Path("/etc/systemd/system"),
)
"""Where systemd looks for units. A unit overrides the units with the same name in earlier directories."""


class Mount(NamedTuple):
    """A mounted file system. `root` is the directory within the file system that appears at `point`.

    For Btrfs, `device` includes the id of the subvolume, because subvolumes are mounted like separate file systems.
    """

    point: Path
    type: str
    source: str
    device: str
    root: Path


class ConfiguredMount(NamedTuple):
    """An entry of fstab, or a mount unit of systemd. `file` is the file that contains it."""

    point: Path
    source: str
    options: list[str]
    file: Path


def read_mounts() -> dict[Path, Mount]:
    """Return the mounted file systems by mount point.

    A directory that is bind-mounted onto itself is left out. systemd does that to make `StateDirectory=` writable in a
    sandbox, whether or not a volume is mounted there.
    """
    entries: dict[str, tuple[str, Mount]] = {}
    for line in _read_lines(MOUNTINFO):
        fields = list(map(_unescape, line.split(" ")))
        mount_id, parent_id, device, root, point = fields[:5]
        separator = fields.index("-", 5)
        file_system_type, source, options = fields[separator + 1 : separator + 4]
        device += "".join(re.findall(r",subvolid=\d+", options))
        entries[mount_id] = parent_id, Mount(Path(point), file_system_type, source, device, Path(root))

    mounts = {}
    for mount_id, (parent_id, mount) in entries.items():
        has_parent = parent_id in entries and parent_id != mount_id
        if not (has_parent and _is_bound_onto_itself(mount, parent=entries[parent_id][1])):
            mounts[mount.point] = mount
    return mounts


def _is_bound_onto_itself(mount: Mount, *, parent: Mount) -> bool:
    if mount.device != parent.device or not mount.point.is_relative_to(parent.point):
        return False
    return mount.root == parent.root / mount.point.relative_to(parent.point)


def read_configured_mounts() -> Iterator[ConfiguredMount]:
    """Yield the entries of fstab and the mount units, except for swap space."""
    for line in _read_lines(FSTAB):
        match list(map(_unescape, line.split())):
            case [source, point, *rest] if not source.startswith("#") and rest[:1] not in (["swap"], ["ignore"]):
                yield ConfiguredMount(Path(point), source, ",".join(rest[1:2]).split(","), FSTAB)

    units: dict[str, Path] = {}
    for directory in UNIT_DIRECTORIES:
        with suppress(OSError):
            units |= {name: directory / name for name in os.listdir(directory) if name.endswith(".mount")}
    for unit in units.values():
        assignments = (line.partition("=") for line in _read_lines(unit))
        settings = {name.strip(): value.strip() for name, _, value in assignments}
        if "Where" in settings:  # a masked unit is empty
            options = settings.get("Options", "").split(",")
            yield ConfiguredMount(Path(settings["Where"]), settings.get("What", ""), options, unit)


def _read_lines(file: Path) -> list[str]:
    """Return the lines of a file, or no lines if the file cannot be read."""
    try:
        return list(map(os.fsdecode, file.read_bytes().splitlines()))
    except OSError:
        return []


def _unescape(field: str) -> str:
    """Decode the octal escapes with which fstab and mountinfo write spaces, tabs, newlines and backslashes."""
    return re.sub(r"\\([01][0-7]{2})", lambda escape: chr(int(escape[1], 8)), field)
