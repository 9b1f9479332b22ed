"""An export onto an existing file changes nobody's access to it, with real users, groups and ACLs."""

import os
import signal
import stat
import subprocess
import sys
import tempfile
from itertools import count, product
from pathlib import Path

import pytest
from kvcli.common import Interrupted, raise_interrupted
from kvcli.files import open_output

from tests.waiting import WAIT_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("setfacl"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

APP, EXPORTER, STRANGER, USERS = range(61001, 61005)  # ids of users and groups

# It changes its user after the imports, because other users may be unable to read this Python.
WRITER = f"""
import contextlib, os, sys
from kvcli.files import open_output

user, *paths = sys.argv[1:]
os.setgroups([{APP}])
os.setgid({USERS})
os.setuid(int(user))
for path in paths:
    with contextlib.suppress(SystemExit), open_output(path) as output:
        output.write(b"new and longer")
"""


@pytest.fixture
def directory():
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # other users cannot enter `tmp_path`
        yield Path(name)


def write_as(user, paths):
    """Write each file, and return the error messages."""
    command = [sys.executable, "-c", WRITER, str(user), *paths]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=WAIT_S).stderr


@pytest.mark.parametrize("user", [0, EXPORTER])
@pytest.mark.parametrize("has_default_acl", [False, True])
def test_nobody_gains_or_loses_access(directory, user, has_default_acl):
    directory.chmod(0o777)
    may_write = {}
    for owner, group, mode, has_acl in product([APP, EXPORTER], [APP, STRANGER], [0o660, 0o640, 0o620], [False, True]):
        path = directory / f"{owner}-{group}-{mode:o}-{has_acl}"
        path.write_text("old")
        os.chown(path, owner, group)
        path.chmod(mode)
        if has_acl:
            subprocess.run(["setfacl", "-m", f"u:{EXPORTER}:rw", path], check=True)
        may_write[path] = user in (0, owner) or has_acl or (group, mode) == (APP, 0o660)
    if has_default_acl:
        subprocess.run(["setfacl", "-dm", f"u:{STRANGER}:rw", directory], check=True)
    list_access = ["getfacl", "-np", *may_write]
    access = subprocess.check_output(list_access, text=True)
    inodes = {path: path.stat().st_ino for path in may_write}

    errors = write_as(user, may_write)

    assert subprocess.check_output(list_access, text=True) == access
    assert set(directory.iterdir()) == set(may_write)
    for path, is_allowed in may_write.items():
        assert path.read_text() == ("new and longer" if is_allowed else "old"), path
        assert (path.name in errors) != is_allowed
        if user == 0 or path.name.startswith(f"{EXPORTER}-{APP}"):
            assert path.stat().st_ino != inodes[path], "it is replaced in one step"


def plant(path, create=Path.touch, owner=STRANGER):
    create(path)
    if not path.is_symlink():
        path.chmod(0o777)
    os.lchown(path, owner, owner)
    return path


def link_to(target):
    return lambda path: path.symlink_to(target)


@pytest.mark.parametrize("user", [0, EXPORTER])
@pytest.mark.parametrize("mode", [0o1777, 0o1770])
def test_whatever_a_stranger_planted_in_a_sticky_directory_is_refused(directory, user, mode):
    os.chown(directory, 0, USERS)
    directory.chmod(mode)
    home = plant(directory / "home", Path.mkdir, owner=0)
    nest = plant(directory / "nest", Path.mkdir)
    paths = [
        plant(directory / "file"),
        plant(directory / "pipe", os.mkfifo),
        plant(directory / "link", link_to(plant(home / "file"))),
        plant(directory / "link-to-victim", link_to(plant(home / "victim", owner=user))),
        plant(directory / "dangling-link", link_to(home / "new")),
        plant(directory / "link-to-pipe", link_to("pipe")),
        plant(directory / "link-to-directory", link_to(home)) / "file",
        plant(directory / "hard-link", lambda path: path.hardlink_to(home / "victim"), owner=user),
        plant(home / "own-link", link_to("../link"), owner=user),
        plant(nest / "file"),
        plant(nest / "link", link_to(home / "file")),
        plant(nest / "deeper", Path.mkdir) / ".." / "file",
    ]
    with open(os.open(directory / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe:
        errors = write_as(user, paths)
        assert [path for path in paths if f"{path}:" not in errors] == []
        assert not pipe.read()
    assert not any(path.read_text() for path in directory.rglob("*") if path.is_file())


@pytest.mark.parametrize("create", [Path.touch, os.mkfifo, link_to("/dev/null")])
def test_name_that_is_planted_during_the_export_is_refused(directory, create):
    directory.chmod(0o1777)
    with pytest.raises(SystemExit), open_output(str(directory / "keys")):
        plant(directory / "keys", create)
    assert os.listdir(directory) == ["keys"]


@pytest.mark.parametrize("user", [0, EXPORTER])
def test_own_and_new_names_in_a_sticky_directory_are_written(directory, user):
    directory.chmod(0o1777)
    paths = [
        directory / "new",
        plant(directory / "own", owner=user),
        plant(directory / "link", link_to("target"), owner=user),
        plant(directory / "team", Path.mkdir) / "new",
    ]
    assert not write_as(user, [*paths, *paths, "/dev/null"])
    assert {path.read_text() for path in paths} == {"new and longer"}
    assert write_as(0, ["/dev/stderr", "/dev/fd/2", "/proc/self/fd/2"]) == 3 * "new and longer"


def test_read_only_file_changes_hands_only_if_nobody_else_notices(directory):
    os.chown(directory, EXPORTER, USERS)
    files = {}
    for owner, mode, has_acl in product([0, APP, EXPORTER], [0o444, 0o440, 0o404, 0o400], [False, True]):
        path = directory / f"{owner}-{mode:o}-{has_acl}"
        path.write_text("old")
        os.chown(path, owner, STRANGER)
        if has_acl:
            subprocess.run(["setfacl", "-m", f"u:{APP}:r,g::-", path], check=True)
        path.chmod(mode)
        files[path] = mode, (owner, mode) in [(0, 0o444), (EXPORTER, 0o444), (EXPORTER, 0o400)] and not has_acl

    write_as(EXPORTER, files)

    for path, (mode, is_allowed) in files.items():
        assert path.read_text() == ("new and longer" if is_allowed else "old"), path
        assert stat.S_IMODE(path.stat().st_mode) == mode


@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
@pytest.mark.parametrize("new", [b"new", b"NEW VALUE", b"new and longer"])
def test_signals_at_any_byte_of_an_overwrite_leave_a_whole_file(tmp_path, monkeypatch, signal_number, new):
    path = tmp_path / "keys.jsonl"

    def copy_with_signals(source, target):
        while byte := source.read(1):
            target.write(byte)
            if next(positions) >= first_signal:
                signal.raise_signal(signal_number)

    monkeypatch.setattr("os.access", lambda name, _mode: name == path)  # the directory is read-only
    monkeypatch.setattr("shutil.copyfileobj", copy_with_signals)
    previous_handler = signal.signal(signal_number, raise_interrupted)
    try:
        for first_signal in range(len(new)):
            positions = count()
            path.write_bytes(b"old value")
            with pytest.raises(Interrupted), open_output(str(path)) as output:
                output.write(new)
            assert path.read_bytes() in (b"old value", new), first_signal
    finally:
        signal.signal(signal_number, previous_handler)
