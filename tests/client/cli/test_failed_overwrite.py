"""An export that must overwrite its file in place does not lose the file's contents if a write fails."""

import errno
import os

import pytest
from kvcli.common import ExitCode
from kvcli.files import open_output


def test_overwrite_that_fails_midway_keeps_the_whole_export(tmp_path, monkeypatch, capsys):
    path = tmp_path / "app.yaml"
    path.write_bytes(b"old value")

    def copy_until_full(source, target):  # on a copy-on-write file system, even an overwrite needs free space
        if target.tell() == 0:
            target.write(source.read(2))
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("os.access", lambda name, _mode: name == path)  # the directory is read-only
    monkeypatch.setattr("shutil.copyfileobj", copy_until_full)
    with pytest.raises(SystemExit) as exit_, open_output(str(path)) as output:
        output.write(b"new value")

    (kept,) = tmp_path.glob(".kv-export-*")
    assert (exit_.value.code, kept.read_bytes()) == (ExitCode.UNKNOWN_OUTCOME, b"new value")
    assert str(kept) in capsys.readouterr().err
