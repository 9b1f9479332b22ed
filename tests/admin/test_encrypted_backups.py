"""`kv-admin backup --encrypt-to`, and the commands that read its result."""

import errno
import io
import json
import os
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from kvclient import Client
from kvclient.api import maintenance
from kvclient.errors import Code
from kvcommon.backup_files import AGE_MAGIC
from pyrage import x25519

from kvstore.admin.encryption import encrypting, parse_recipients
from kvstore.admin.manifest import MANIFEST_SUFFIX
from kvstore.system import platform
from tests.admin.test_replaced_backups import replace_disk, write
from tests.cli.test_admin import admin
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


class Key(NamedTuple):
    file: Path
    encrypt_to: str
    identity: str


def new_key(file: Path) -> Key:
    identity = x25519.Identity.generate()
    file.write_text(f"# public key: {identity.to_public()}\n{identity}\n")
    return Key(file, f"--encrypt-to={identity.to_public()}", f"--identity={file}")


def new_ssh_key(file: Path) -> str:
    """Save a private key, and return its public key."""
    key = Ed25519PrivateKey.generate()
    file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    return f"{key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()} ada@example.com"


@pytest.fixture(autouse=True)
def _patient_commands(monkeypatch):
    monkeypatch.setattr("kvstore.cli.admin.backup.Client", partial(Client, timeout=WAIT_S))


@pytest.fixture
def key(tmp_path_factory) -> Key:
    return new_key(tmp_path_factory.mktemp("keys") / "key.txt")


@pytest.fixture
def file(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("backups") / "backup.db.age"


def back_up(cluster, *arguments: object):
    result = admin("backup", cluster.endpoint(1), *arguments)
    assert result.exit_code == 0, result.output
    return result


def test_each_recipient_reads_the_backup_and_no_file_has_plain_text(kv_cluster, kv_client, key, file, monkeypatch):
    second = new_key(key.file.with_name("second.txt"))
    kv_client.put("shop/secret-name", "secret-value")
    seen, fsync = {}, platform.fsync

    def look(descriptor: int) -> None:
        seen.update({path.name: path.read_bytes() for path in file.parent.iterdir()})
        fsync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(platform, "fsync", look)
        back_up(kv_cluster, file, key.encrypt_to, second.encrypt_to)
    assert any(name.endswith(".part") and content.startswith(AGE_MAGIC) for name, content in seen.items())
    assert not any(b"secret-" in content for content in seen.values())

    assert admin("check", file, key.identity, "--max-age=1h").exit_code == 0
    assert "has 1 keys" in admin("restore", file, second.identity, "--data-dir", file.with_name("data")).output
    assert json.loads(admin("export", file.as_uri(), "shop", key.identity).stdout)["value"] == "secret-value"
    assert back_up(kv_cluster, "-", key.encrypt_to).stdout_bytes.startswith(AGE_MAGIC)


def test_missing_or_wrong_identity_is_told_apart_from_damage(kv_cluster, key, file):
    back_up(kv_cluster, file, key.encrypt_to)
    wrong = new_key(key.file.with_name("wrong.txt"))
    for command in (["check", file], ["export", file, "a"], ["restore", file, "--data-dir", file.with_name("data")]):
        for options in ([], [wrong.identity]):
            result = admin(*command, *options)
            assert (result.exit_code, "--identity" in result.output, "damaged" in result.output) == (3, True, False)

    intact = file.read_bytes()
    for damaged in (intact[:60], intact[:-1], intact + b"\n", intact[:5000] + intact[5001:]):
        file.write_bytes(damaged)
        assert admin("check", file, key.identity).exit_code == 1


def test_identity_file_may_come_from_windows(kv_cluster, key, file):
    back_up(kv_cluster, file, key.encrypt_to)
    text = key.file.read_text().strip().replace("\n", "\r\n")
    for encoding in ("utf-8-sig", "utf-16"):
        key.file.write_bytes(text.encode(encoding))
        assert admin("check", file, key.identity).exit_code == 0


def test_bad_key_is_refused_and_never_printed(key, file):
    secret = key.file.read_text().split()[-1]
    key.file.write_text(secret[:-1])
    for arguments in (
        ["backup", "127.0.0.1:1", file, "--encrypt-to", ""],
        ["backup", "127.0.0.1:1", file, "--encrypt-to", secret],
        ["check", file, "--identity", secret],
        ["check", file, key.identity],
    ):
        result = admin(*arguments)
        assert (result.exit_code, secret[20:-1] in result.output) == (2, False)


def test_missing_extra_is_named(key, file, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyrage", None)
    result = admin("backup", "127.0.0.1:1", file, key.encrypt_to)
    assert (result.exit_code, "paxos-kvstore[age]" in result.output) == (3, True)


@pytest.mark.parametrize("is_url", [False, True])
@pytest.mark.parametrize("loss", ["store", "manifest", "stale manifest"])
def test_backup_is_replaced_only_if_it_is_known_to_be_continued(kv_cluster, key, file, is_url, loss):
    file = file.with_name("backup.db")
    target, manifest = file.as_uri() if is_url else file, Path(f"{file}{MANIFEST_SUFFIX}")
    back_up(kv_cluster, target)
    back_up(kv_cluster, target, key.encrypt_to)
    first_manifest = manifest.read_bytes()
    write(kv_cluster, 1)
    back_up(kv_cluster, target, key.encrypt_to)
    assert set(file.parent.iterdir()) == {file, manifest}
    good = file.read_bytes()

    if loss == "store":
        replace_disk(kv_cluster)
    elif loss == "manifest":
        manifest.unlink()
    else:
        manifest.write_bytes(first_manifest)
    output = back_up(kv_cluster, target, key.encrypt_to).output
    back_up(kv_cluster, target, key.encrypt_to)
    (kept,) = file.parent.glob("*.kept-*.db")
    assert (kept.read_bytes(), kept.name in output) == (good, True)


def test_plain_backup_does_not_take_the_place_of_an_encrypted_backup(kv_cluster, kv_client, key, file):
    file = file.with_name("backup.db")
    back_up(kv_cluster, file, key.encrypt_to)
    before = {path: path.read_bytes() for path in file.parent.iterdir()}
    with pytest.raises(FileExistsError):
        kv_client.maintenance.snapshot(file)
    for target in (file, file.as_uri()):
        assert admin("backup", kv_cluster.endpoint(1), target).exit_code == 3
    assert {path: path.read_bytes() for path in file.parent.iterdir()} == before


def test_plain_backup_does_not_get_the_name_of_an_encrypted_backup(kv_cluster, kv_client, file):
    with pytest.raises(FileExistsError):
        kv_client.maintenance.snapshot(file)
    for command in (
        ["backup", kv_cluster.endpoint(1), file],
        ["backup", kv_cluster.endpoint(1), file.as_uri()],
        ["import-etcd", kv_cluster.endpoint(1), file],
        ["force-new-cluster", kv_cluster.node_dir(1), "--to-backup", file],
    ):
        result = admin(*command)
        assert (result.exit_code, "--encrypt-to" in result.output, os.listdir(file.parent)) == (3, True, [])


@pytest.mark.parametrize("form", ["lines", "file"])
def test_every_key_of_a_list_decrypts(kv_cluster, key, file, form):
    ssh_keys = [new_ssh_key(key.file.with_name(name)) for name in "ab"]
    text = "\r\n".join(["# our keys", *ssh_keys, "", key.encrypt_to.partition("=")[2]])
    (listing := key.file.with_name("recipients")).write_text(text)
    back_up(kv_cluster, file, "--encrypt-to", text if form == "lines" else listing)
    for name in ("a", "b", key.file.name):
        assert admin("check", file, "--identity", key.file.with_name(name)).exit_code == 0

    for unusable in (" ".join(ssh_keys), "".join(ssh_keys), f"{ssh_keys[0]}\nage1typo", "# nobody"):
        listing.write_text(unusable)
        assert (
            admin("backup", "127.0.0.1:1", file, "--encrypt-to", unusable if form == "lines" else listing).exit_code
            == 2
        )


def test_post_quantum_key_is_named_and_spoils_no_other_key(kv_cluster, key, file):
    back_up(kv_cluster, file, key.encrypt_to)
    post_quantum = f"AGE-SECRET-KEY-PQ-1{'Q' * 58}\n"
    key.file.write_text(post_quantum + key.file.read_text())
    assert admin("check", file, key.identity).exit_code == 0
    key.file.write_text(post_quantum)
    for result in (admin("check", file, key.identity), admin("backup", "127.0.0.1:1", file, "--encrypt-to=age1pq1qq")):
        assert (result.exit_code, "-pq=false" in result.output) == (2, True)


@pytest.mark.e2e
@pytest.mark.needs("ssh-keygen")
@pytest.mark.parametrize("kind", ["-t ed25519", "-t rsa -b 2048 -m PEM", "-t rsa -b 2048 -m PKCS8"])
def test_ssh_key_with_a_passphrase_restores(kv_cluster, file, kind):
    key = file.with_name("key")
    subprocess.run(["ssh-keygen", "-q", *kind.split(), "-N", "open sesame", "-f", key], check=True)
    back_up(kv_cluster, file, "--encrypt-to", key.with_suffix(".pub").read_text())
    check = [sys.executable, "-m", "kvstore.cli.admin", "check", "-", "--identity", key]
    run = partial(subprocess.run, input=file.read_bytes(), capture_output=True, start_new_session=True, timeout=WAIT_S)

    def type_at_the_prompt(passphrase: bytes) -> int:
        keyboard, terminal = os.openpty()

        def answer() -> None:
            os.read(keyboard, 100)
            os.write(keyboard, passphrase + b"\n")

        # The first terminal that the leader of a session opens becomes its controlling terminal.
        command = ["sh", "-c", 'exec "$@" 3<>"$0"', os.ttyname(terminal), *check]
        typist = threading.Thread(target=answer, daemon=True)
        typist.start()
        try:
            return run(command).returncode
        finally:
            os.write(terminal, b"\n")
            typist.join()
            os.close(keyboard)
            os.close(terminal)

    assert (type_at_the_prompt(b"open sesame"), type_at_the_prompt(b"wrong")) == (0, 2)
    assert b"ssh-keygen -p" in run(check).stderr
    subprocess.run(["ssh-keygen", "-q", "-p", "-P", "open sesame", "-N", "", "-f", key], check=True)
    assert run(check).returncode == 0


def test_download_that_begins_again_gives_an_intact_backup(kv_cluster, key, file, monkeypatch):
    download, failures = maintenance._download_from, [Code.UNAVAILABLE]

    async def fail_once(connections, endpoint, *arguments):
        result = await download(connections, endpoint, *arguments)
        return maintenance.Failure(failures.pop(), "cut off", endpoint) if failures else result

    monkeypatch.setattr(maintenance, "_download_from", fail_once)
    back_up(kv_cluster, file, key.encrypt_to)
    back_up(kv_cluster, file, key.encrypt_to)
    assert (failures, len(list(file.parent.iterdir()))) == ([], 2)
    assert admin("check", file, key.identity).exit_code == 0


@pytest.mark.parametrize("size_bytes", [1, 5 << 20])
def test_full_disk_is_reported_even_in_the_last_write(key, size_bytes):
    class FullDisk(io.BytesIO):
        def write(self, _data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    recipients = parse_recipients(key.encrypt_to.partition("=")[2])
    with pytest.raises(OSError, match="No space"), encrypting(FullDisk(), recipients) as stream:
        stream.write(bytes(size_bytes))


@pytest.mark.needs("age", "age-keygen", "ssh-keygen")
@pytest.mark.parametrize("kind", ["age", "ssh"])
def test_age_command_decrypts_a_backup_that_restores(kv_cluster, kv_client, file, kind):
    run = partial(subprocess.check_output, cwd=file.parent, text=True)
    if kind == "age":
        run(["age-keygen", "-o", "key"])
        recipient = run(["age-keygen", "-y", "key"])
    else:
        run(["ssh-keygen", "-t", "ed25519", "-N", "", "-C", "a comment", "-f", "key"])
        recipient = file.with_name("key.pub").read_text()
    kv_client.put("k", "v" * 300_000)
    back_up(kv_cluster, file, "--encrypt-to", recipient)
    run(["age", "--decrypt", "-i", "key", "-o", "plain.db", file])
    assert "has 1 keys" in admin("restore", file.with_name("plain.db"), "--data-dir", file.with_name("data")).output
    assert admin("check", file, "--identity", file.with_name("key")).exit_code == 0
