"""The client where the rules of Windows or macOS apply, imitated on Linux."""

import errno
import fcntl
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from kvcli.processes.runner import run_command
from kvclient import AsyncClient
from kvclient.api import maintenance

pytestmark = pytest.mark.kv_cluster(nodes=1)


async def test_snapshot_is_closed_before_it_is_renamed_or_deleted(virtual_cluster, tmp_path, monkeypatch):
    parts, create = [], maintenance.PartialFile
    monkeypatch.setattr(maintenance, "PartialFile", lambda path: parts.append(create(path)) or parts[-1])
    monkeypatch.setattr("kvcommon.partial_files.sys", SimpleNamespace(platform="win32"))

    def unless_open(operation):
        def call(path, *arguments, **options):
            if any(part.file.name == str(path) and not part.file.closed for part in parts):
                raise PermissionError(f"{path} is in use")
            return operation(path, *arguments, **options)

        return call

    for name in ("replace", "unlink"):
        monkeypatch.setattr(Path, name, unless_open(getattr(Path, name)))
    async with AsyncClient(virtual_cluster.endpoints) as client:
        await client.maintenance.snapshot(tmp_path / "good.db")
        with pytest.raises(ZeroDivisionError):
            await client.maintenance.snapshot(tmp_path / "bad.db", progress=lambda *_: 1 / 0)
    assert [path.name for path in tmp_path.glob("*.db*")] == ["good.db"]


async def test_snapshot_flushes_the_drive_on_macos(virtual_cluster, tmp_path, monkeypatch):
    failures = iter((errno.ENOTSUP, errno.EIO))

    def fail(_descriptor, command):
        assert command == 51
        raise OSError(next(failures), "F_FULLFSYNC failed")

    monkeypatch.setattr(maintenance, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setitem(sys.modules, "fcntl", SimpleNamespace(**vars(fcntl) | {"F_FULLFSYNC": 51, "fcntl": fail}))
    async with AsyncClient(virtual_cluster.endpoints) as client:
        await client.maintenance.snapshot(tmp_path / "on-a-network-share.db")
        with pytest.raises(OSError, match="F_FULLFSYNC"):
            await client.maintenance.snapshot(tmp_path / "on-a-failing-drive.db")
    assert [path.name for path in tmp_path.glob("*.db*")] == ["on-a-network-share.db"]


def test_command_gets_its_variables_without_environb(monkeypatch, capfdbinary):
    monkeypatch.delattr(os, "environb")
    assert run_command([b"printenv", b"KV_LOCK_KEY"], {"KV_LOCK_KEY": b"caf\xc3\xa9/\xff"}, stdin=b"") == 0
    assert capfdbinary.readouterr().out == b"caf\xc3\xa9/\xff\n"
