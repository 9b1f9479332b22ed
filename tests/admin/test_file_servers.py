"""Backups and archives on FTP and SFTP servers."""

import errno
import ftplib
import io
import os
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import paramiko
import pytest

from kvstore.admin.background import map_ahead
from kvstore.admin.errors import AdminError
from kvstore.admin.object_store import Location, StorageRefused
from tests.admin.archives import rigged
from tests.admin.file_servers import SftpServer, ftp_server
from tests.cli.test_admin import admin
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


@pytest.fixture
def root(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("served")


@pytest.fixture
def known_hosts(tmp_path_factory, monkeypatch) -> Path:
    home = tmp_path_factory.mktemp("home")
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setattr("kvstore.admin.remote.sftp._SYSTEM_KNOWN_HOSTS", home / "ssh_known_hosts")
    (home / ".ssh").mkdir()
    return home / ".ssh/known_hosts"


@pytest.fixture
def sftp(root, known_hosts, monkeypatch) -> Iterator[SftpServer]:
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    with closing(SftpServer(root)) as server:
        known_hosts.write_text(server.known_hosts_line())
        yield server


@pytest.fixture(params=["sftp", "ftp", "ftp without MLSD"])
def url(request, root) -> Iterator[str]:
    if request.param == "sftp":
        yield request.getfixturevalue("sftp").url
    else:
        with ftp_server(root, *request.param.split()[2:]) as url:
            yield url


def test_backup_is_saved_replaced_and_restored(kv_cluster, kv_client, url, root, tmp_path):
    target = f"{url}/new/folder/backup.db"
    for number in range(2):
        kv_client.put(f"k{number}", os.urandom(1 << 20))
        result = admin("backup", kv_cluster.endpoint(1), target)
        assert (result.exit_code, "secret" in result.output) == (0, False), result.output
    assert os.listdir(root / "new/folder") == ["backup.db"]
    assert "has 2 keys" in admin("restore", target, "--data-dir", tmp_path / "restored").output


def test_file_of_another_program_is_kept(kv_cluster, url, root, tmp_path):
    (root / "backup.db").write_bytes(b"theirs")
    (file := tmp_path / "file").write_bytes(b"ours")
    assert not Location(url).create("backup.db", file)
    assert admin("backup", kv_cluster.endpoint(1), f"{url}/backup.db").exit_code == 0
    (kept,) = set(root.iterdir()) - {root / "backup.db"}
    assert kept.read_bytes() == b"theirs"


def test_archive_is_written_and_restored(kv_client, url):
    with rigged(kv_client, f"{url}/archive") as rig:
        rig.start()
        rig.step()
        for number in range(8):
            revision = rig.put(str(number))
        assert (rig.restore(), rig.warnings) == ((revision, {"k": "7"}), [])


def test_threads_read_and_write_at_once(url):
    warnings: list[str] = []
    location = Location(url, warnings.append)

    def write_and_read(number: int) -> bool:
        location.write(str(number), content := os.urandom(100_000))
        return (location.read(str(number)), location.read_range(str(number), 5, 9)) == (content, content[5:9])

    assert all(map_ahead(write_and_read, range(20)))
    assert (len(location.versions()), warnings) == (20, [])


def test_directory_that_another_upload_has_just_created_is_used(sftp, root):
    sftp.before = lambda operation: operation == "mkdir" and (root / "new").mkdir()
    Location(f"{sftp.url}/new").write("name", b"content")
    assert (root / "new/name").read_bytes() == b"content"


def test_missing_files_and_unfinished_files(url, root):
    for location in (Location(url), Location(f"{url}/no/folder")):
        assert (location.read("name"), location.size("name"), location.versions()) == (None, None, {})
        location.delete("name")
    (root / "name.0123abcd.part").write_bytes(b"half")
    assert Location(url).unfinished_files() == ["name.0123abcd.part"]
    assert Location(url).read_range("name.0123abcd.part", 9, 12) == b""


def test_wrong_password_is_refused_at_the_start(url):
    with pytest.raises(AdminError, match="Authentication failed"):
        Location(url.replace("secret", "wrong"))


@pytest.mark.parametrize("password", ["a#b", "12#b", "a?b", "a/b", "a@b:c", "[a]", "a%23b"])
def test_password_may_have_any_character(sftp, root, monkeypatch, password):
    logins = []
    monkeypatch.setattr(sftp, "check_auth_password", lambda *login: logins.append(login) or paramiko.AUTH_SUCCESSFUL)
    Location(f"{sftp.url}/folder".replace("secret", password)).write("name", b"content")
    assert (set(logins), os.listdir(root / "folder")) == ({("ada", password.replace("%23", "#"))}, ["name"])


def test_work_for_known_hosts_grows_only_with_their_number(sftp, known_hosts, monkeypatch):
    key = sftp.known_hosts_line().split(" ", 1)[1].strip()
    others = [f"{paramiko.HostKeys.hash_host(f'host{number}')} {key}\n" for number in range(200)]
    known_hosts.write_text("".join([*others, "|1|short|salt x y\n", sftp.known_hosts_line()]))
    add = mock.create_autospec(paramiko.HostKeys.add, side_effect=paramiko.HostKeys.add)  # each call scans all entries
    monkeypatch.setattr(paramiko.HostKeys, "add", add)
    assert (Location(sftp.url).versions(), add.call_count) == ({}, 1)


def test_file_that_may_not_be_read_is_not_called_missing(root):
    (root / "name").write_bytes(b"content")
    with ftp_server(root, permissions="el") as url, pytest.raises(StorageRefused):
        Location(url).read("name")


@pytest.mark.parametrize("failing_write", [2, 32])
def test_failed_upload_leaves_the_old_file_and_nothing_else(sftp, root, failing_write):
    (root / "name").write_bytes(b"old")
    calls: Counter[str] = Counter()

    def fail(operation: str) -> None:
        calls[operation] += 1
        if (operation, calls[operation]) == ("write", failing_write):
            raise OSError(errno.ENOSPC, "full")

    sftp.before = fail
    with pytest.raises(StorageRefused):
        Location(sftp.url).write("name", bytes(1 << 20))
    assert {path.name: path.read_bytes() for path in root.iterdir()} == {"name": b"old"}


@pytest.mark.parametrize("fault", ["disconnect", "hang"])
def test_transfers_outlast_a_broken_connection(sftp, root, monkeypatch, fault):
    monkeypatch.setattr("kvstore.admin.remote.file_servers.TIMEOUT_S", 0.5 if fault == "hang" else WAIT_S)
    connect, timeouts = paramiko.SSHClient.connect, {"timeout": WAIT_S, "channel_timeout": WAIT_S}
    monkeypatch.setattr(paramiko.SSHClient, "connect", lambda *args, **options: connect(*args, **options | timeouts))
    calls: Counter[str] = Counter()
    is_over = threading.Event()

    def fail(operation: str) -> None:
        calls[operation] += 1
        if operation in ("read", "write") and calls[operation] == 25:
            sftp.disconnect() if fault == "disconnect" else is_over.wait(WAIT_S)

    sftp.before = fail
    location, content = Location(sftp.url), os.urandom(1 << 20)
    try:
        location.write("name", content)
        assert location.read("name") == content
    finally:
        is_over.set()
    assert calls["write"] > 32
    assert calls["read"] > 32
    # The download was continued, not repeated. Only the interrupted block, of eight requests, begins twice.
    assert sftp.read_offsets.count(0) == 1
    assert sum(offset % (256 << 10) == 0 for offset in sftp.read_offsets if offset < len(content)) <= 4 + 1
    assert (root / "name").stat().st_mode & 0o077 == 0


def test_connection_that_breaks_before_a_request_causes_no_traceback(sftp, root, monkeypatch):
    """This also fails if paramiko renames or stops using `_prefetch_thread`, which the product wraps."""
    (root / "name").write_bytes(b"content")
    send_requests = paramiko.SFTPFile._prefetch_thread
    threads = []
    tracebacks = []

    def disconnect_once(file, *args):
        if not threads:
            threads.append(threading.current_thread())
            file.sftp.get_channel().close()
        send_requests(file, *args)

    monkeypatch.setattr(paramiko.SFTPFile, "_prefetch_thread", disconnect_once)
    monkeypatch.setattr(threading, "excepthook", tracebacks.append)
    assert Location(sftp.url).read("name") == b"content"
    threads[0].join(WAIT_S)
    assert tracebacks == []


def test_unknown_host_gets_no_password_until_its_key_is_added(kv_cluster, sftp, root, known_hosts, monkeypatch):
    known_hosts.unlink()
    with monkeypatch.context() as patch:
        logins = []
        patch.setattr(sftp, "check_auth_password", lambda *login: logins.append(login) or paramiko.AUTH_SUCCESSFUL)
        result = admin("backup", kv_cluster.endpoint(1), f"{sftp.url}/backup.db")
    assert (result.exit_code, logins, os.listdir(root), known_hosts.exists()) == (3, [], [], False)
    assert sftp.key.fingerprint in result.output

    known_hosts.write_text(result.output.rpartition(": ")[2])
    assert admin("backup", kv_cluster.endpoint(1), f"{sftp.url}/backup.db").exit_code == 0


def test_user_without_a_home_trusts_the_hosts_that_the_machine_knows(sftp, known_hosts, monkeypatch):
    known_hosts.rename(known_hosts.parent.parent / "ssh_known_hosts")
    monkeypatch.setenv("HOME", os.devnull)
    assert Location(sftp.url).versions() == {}


@pytest.mark.parametrize("is_hashed", [False, True])
def test_known_host_is_found_among_other_lines(sftp, known_hosts, is_hashed):
    host, key = sftp.known_hosts_line().split(" ", 1)
    names = paramiko.HostKeys.hash_host(host) if is_hashed else f"alias,{host}"
    others = ["# café", "", "@cert-authority *.example.org ssh-ed25519 AAAA", "cut ssh-ed25519 AAAA", "cut ssh-rsa A"]
    for lines in ([*others, f"{names}  {key} comment"], [f"{names} {key}", *others]):
        known_hosts.write_text("\r\n".join(lines), encoding="utf-8-sig")
        assert Location(sftp.url).versions() == {}


@pytest.mark.parametrize("position", [0, 1])
def test_host_may_have_any_of_its_listed_keys(sftp, known_hosts, position):
    keys = [sftp.key, paramiko.ECDSAKey.generate()]
    lines = [sftp.known_hosts_line()]
    sftp.key = keys[1]
    known_hosts.write_text("\n".join([*lines, sftp.known_hosts_line()]))
    sftp.key = keys[position]
    assert Location(sftp.url).versions() == {}


def test_key_of_another_host_is_refused(sftp, known_hosts):
    own_line = sftp.known_hosts_line()
    sftp.key = paramiko.ECDSAKey.generate()
    known_hosts.write_text(f"{own_line}\nother.example {sftp.key.get_name()} {sftp.key.get_base64()}")
    with pytest.raises(AdminError, match="BadHostKey"):
        Location(sftp.url)


def test_revoked_host_key_is_refused(sftp, known_hosts):
    known_hosts.write_text(f"{sftp.known_hosts_line()}\n@revoked {sftp.known_hosts_line()}\n")
    with pytest.raises(AdminError, match="is revoked"):
        Location(sftp.url)


def test_host_with_another_key_than_before_is_refused(sftp):
    Location(sftp.url)
    sftp.key = paramiko.ECDSAKey.generate()
    with pytest.raises(AdminError, match="BadHostKey"):
        Location(sftp.url)


def test_server_behind_another_protocol_is_refused(url):
    with pytest.raises(AdminError, match="give the server's URL by itself"):
        Location(f"simplecache::{url}/archive")


def test_upload_that_an_ftp_server_stores_in_part_is_sent_again(tmp_path, monkeypatch):
    store, attempts = ftplib.FTP.storbinary, []

    def lose_the_first(ftp, command, source, *arguments):
        attempts.append(command)
        if len(attempts) == 1:
            source = io.BytesIO(source.read()[:3])
        return store(ftp, command, source, *arguments)

    monkeypatch.setattr(ftplib.FTP, "storbinary", lose_the_first)
    with ftp_server(tmp_path) as url:
        Location(url).write("file", b"all of it")
    assert ((tmp_path / "file").read_bytes(), len(attempts)) == (b"all of it", 2)
