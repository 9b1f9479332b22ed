"""`kv-admin export`."""

from functools import partial

import pytest
from kvcli import formats
from kvclient import Client

from tests.admin.test_encrypted_backups import new_key
from tests.cli.test_admin import admin
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


def exported(*arguments: object) -> dict[bytes, bytes]:
    result = admin("export", *arguments)
    assert result.exit_code == 0, result.output
    return dict(formats.parse_lines(result.stdout_bytes.splitlines(keepends=True), b""))


def test_prefix_is_a_folder_and_temporary_keys_are_left_out(kv_client, tmp_path_factory):
    backup = tmp_path_factory.mktemp("backups") / "backup.db"
    shop = {b"shop/\xff\0": b"\0\xff", b"shop/empty": b"", b"shop/number": b"007", "shop/é".encode(): b"a\nb"}
    kv_client.put_many(shop | {b"shop2/other": b"1", b"shop/deleted": b"1"})
    kv_client.delete("shop/deleted")
    kv_client.put("shop/temporary", "1", ttl=600)
    kv_client.maintenance.snapshot(backup)

    assert exported(backup, "shop") == shop
    assert exported(backup, "shop*") == exported(backup, "") == shop | {b"shop2/other": b"1"}
    assert "shop/temporary" in admin("export", backup, "shop").stderr
    typo = admin("export", backup, "shpo")
    assert (typo.exit_code, typo.stdout) == (1, "")
    assert admin("export", backup, "shop", "--to=2").exit_code == 2


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_folder_comes_from_any_point_of_an_archive(kv_cluster, kv_client, tmp_path_factory, monkeypatch, is_encrypted):
    monkeypatch.setattr("kvstore.cli.admin.archive.Client", partial(Client, timeout=WAIT_S))
    directory = tmp_path_factory.mktemp("backups")
    key, archive = new_key(directory / "key.txt"), directory / "archive"
    update = partial(admin, "archive", kv_cluster.endpoint(1), archive, "--once", *[key.encrypt_to] * is_encrypted)
    assert update().exit_code == 0
    revision = kv_client.put("shop/limit", "100").revision
    kv_client.put("shop/limit", "0")
    assert update().exit_code == 0

    assert exported(archive, "shop", f"--to={revision}", key.identity) == {b"shop/limit": b"100"}
    assert exported(archive, "shop", key.identity) == {b"shop/limit": b"0"}
    assert admin("export", archive, "shop").exit_code == (3 if is_encrypted else 0)
    assert "spans" in admin("check", archive).output
