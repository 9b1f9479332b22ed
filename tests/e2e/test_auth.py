"""Access control on real nodes, through failures, backups and a lost root password."""

import json
import re
import subprocess
import time
import urllib.request

import grpc
import pytest
from kvclient import Client

from tests.e2e.clusters import kv_admin, peers_of, run_cluster, wait_for_output
from tests.e2e.etcdctl import Etcdctl
from tests.state.accounts import DENIED, NO_USER
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcdctl")]

# All passwords start with "hunter", so that one search finds any that has leaked into a file.
ROOT, APP = "--user=root:hunter-root", "--user=app:hunter-app"


def post(endpoint: str, path: str, token: str = "", **body: str) -> dict:
    request = urllib.request.Request(
        f"http://{endpoint}/v3/{path}", json.dumps(body).encode(), {"Authorization": token}
    )
    with urllib.request.urlopen(request, timeout=WAIT_S) as response:
        return json.load(response)


@pytest.mark.smoke("access control")
def test_debug_log_has_no_secrets_and_files_are_private(tmp_path):
    flags = ("--log-level", "debug", "--audit-log", str(tmp_path / "audit"))
    with run_cluster(tmp_path / "cluster", nodes=1, flags=flags) as cluster:
        etcdctl = Etcdctl(cluster.endpoint(1))
        etcdctl("user", "add", "root:hunter-root")
        etcdctl("auth", "enable")
        etcdctl("--user=root:hunter-wrong", "get", "key", fails=True)
        token = post(cluster.endpoint(1), "auth/authenticate", name="root", password="hunter-root")["token"]
        post(cluster.endpoint(1), "kv/range", token, key="a2V5")
        with grpc.insecure_channel(cluster.endpoint(1)) as channel:
            channel.unary_unary("/etcdserverpb.KV/Range")(b"\n\x03key", metadata=[("token", token)], timeout=WAIT_S)
    for path in (tmp_path / "audit", cluster.log_path(1), *cluster.node_dir(1).iterdir()):
        assert path.stat().st_mode & 0o077 == 0, path
        assert not re.search(b"hunter|" + token[:32].encode(), path.read_bytes() if path.is_file() else b""), path


@pytest.mark.smoke("access control")
def test_auth_survives_failover_password_reset_and_restore(cluster, tmp_path):
    leader = cluster.wait_settled()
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
    block_until(lambda: etcdctl.run(APP, "put", "app/1", "two").returncode == 0)
    (tmp_path / "password").write_text("hunter-new\n")
    kv_admin("reset-root-password", tmp_path / "cluster" / str(leader), "--password-file", tmp_path / "password")
    (tmp_path / "password").unlink()
    cluster.restart(leader)
    wait_for_output(cluster, leader, "reset the root password")
    assert etcdctl("--user=root:hunter-new", "user", "list") == "app\nroot\n"
    assert "authentication failed" in etcdctl(ROOT, "user", "list", fails=True)
    for node_id in cluster.node_ids:
        assert post(cluster.endpoint(node_id), "kv/range", token, key="YXBwLzE=")["count"] == "1"  # the key is app/1
    cluster.stop()

    assert "argon2" not in kv_admin("dump-log", tmp_path / "cluster" / "1")  # password hashes are redacted
    assert "ResetRootPassword" in (tmp_path / "cluster" / str(leader) / "audit.log").read_text()
    for path in tmp_path.rglob("*"):
        content = path.read_bytes() if path.is_file() else b""
        assert b"hunter" not in content, path
        assert token[:32].encode() not in content, path  # the token's secret part

    kv_admin("restore", tmp_path / "backup", "--data-dir", tmp_path / "restored" / "1")
    with run_cluster(tmp_path / "restored", nodes=1) as restored:
        etcdctl = Etcdctl(restored.endpoint(1))
        assert etcdctl(APP, "get", "app/1") == "app/1\none\n"
        assert NO_USER in etcdctl("get", "app/1", fails=True)


def test_clients_keep_and_add_watches_after_their_tokens_expire(tmp_path):
    with run_cluster(tmp_path / "cluster", nodes=1, flags=("--auth-token-ttl=2",)) as cluster:
        endpoint, output = cluster.endpoint(1), tmp_path / "output"
        for command in ("user add root:hunter-root", "auth enable"):
            Etcdctl(endpoint)(*command.split())
        if "3.4." in Etcdctl(endpoint)("version"):
            pytest.skip("needs etcdctl 3.5; run make tools")
        command = ["etcdctl", "--endpoints", endpoint, f"--dial-timeout={WAIT_S}s", ROOT, "watch", "--interactive"]
        with (
            Client(endpoint, user="root", password="hunter-root", timeout=WAIT_S) as client,
            output.open("w") as file,
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, text=True) as etcdctl,
        ):
            print("watch --rev=1 a", file=etcdctl.stdin, flush=True)
            old = client.watch("a", start_revision=1)
            client.put("a", "first")
            block_until(lambda: "first" in output.read_text())
            time.sleep(4.1)  # twice the token TTL; polling for the expiry would keep the token alive
            print("watch --rev=1 b", file=etcdctl.stdin, flush=True)
            new = client.watch("b", start_revision=1)
            client.put("b", "second")
            block_until(lambda: "second" in output.read_text())
            client.put("a", "third")
            block_until(lambda: "third" in output.read_text())
            assert [next(watch).value for watch in (old, new, old)] == [b"first", b"second", b"third"]
