"""Access control on real nodes, through failures, backups and a lost root password."""

import json
import urllib.request

import pytest

from tests.e2e.clusters import kv_admin, leader_of, peers_of, run_cluster, wait_for_log
from tests.e2e.etcdctl import Etcdctl
from tests.state.accounts import DENIED, NO_USER
from tests.waiting import WAIT_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcdctl")]

ROOT, APP = "--user=root:hunter-root", "--user=app:hunter-app"


def post(endpoint: str, path: str, token: str = "", **body: str) -> dict:
    request = urllib.request.Request(
        f"http://{endpoint}/v3/{path}", json.dumps(body).encode(), {"Authorization": token}
    )
    with urllib.request.urlopen(request, timeout=WAIT_S) as response:
        return json.load(response)


def test_life_of_a_cluster_with_passwords(cluster, tmp_path):
    leader = leader_of(cluster)
    etcdctl = Etcdctl(*map(cluster.endpoint, peers_of(cluster, leader)))
    etcdctl("--user=a:b", "put", "app/1", "one")  # credentials are harmless while authentication is disabled
    for command in (
        "user add root:hunter-root",
        "user add app:hunter-app",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "user grant-role app app",
        "auth enable",
    ):
        etcdctl(*command.split())
    assert NO_USER in etcdctl("get", "app/1", fails=True)
    assert DENIED in etcdctl(APP, "put", "other", "x", fails=True)
    token = post(cluster.endpoint(leader), "auth/authenticate", name="app", password="hunter-app")["token"]
    Etcdctl(cluster.endpoint(leader))(ROOT, "snapshot", "save", str(tmp_path / "backup"))

    cluster.kill(leader)
    until_blocking(lambda: etcdctl.run(APP, "put", "app/1", "two").returncode == 0)
    (tmp_path / "password").write_text("hunter-new\n")
    kv_admin("reset-root-password", tmp_path / "cluster" / str(leader), "--password-file", tmp_path / "password")
    (tmp_path / "password").unlink()
    cluster.restart(leader)
    wait_for_log(cluster, leader, "reset the root password")
    assert etcdctl("--user=root:hunter-new", "user", "list") == "app\nroot\n"
    assert "authentication failed" in etcdctl(ROOT, "user", "list", fails=True)
    for node_id in cluster.node_ids:
        assert post(cluster.endpoint(node_id), "kv/range", token, key="YXBwLzE=")["count"] == "1"  # app/1
    cluster.stop()

    assert "argon2" not in kv_admin("dump-log", tmp_path / "cluster" / "1")
    assert "ResetRootPassword" in (tmp_path / "cluster" / str(leader) / "audit.log").read_text()
    for path in tmp_path.rglob("*"):
        content = path.read_bytes() if path.is_file() else b""
        assert b"hunter" not in content, path
        assert token[:32].encode() not in content, path

    kv_admin("restore", tmp_path / "backup", "--data-dir", tmp_path / "restored" / "1")
    with run_cluster(tmp_path / "restored", nodes=1) as restored:
        etcdctl = Etcdctl(restored.endpoint(1))
        assert etcdctl(APP, "get", "app/1") == "app/1\none\n"
        assert NO_USER in etcdctl("get", "app/1", fails=True)
