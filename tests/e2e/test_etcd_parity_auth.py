"""Sends the same random user and role administration to etcd and to kvstore, and compares responses and errors."""

from random import Random

import grpc
import pytest
from kvproto.etcd import rpc_pb2 as rpc

from tests.client.etcd import etcd
from tests.e2e.clusters import call_rpc, run_cluster
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcd"), pytest.mark.release("parity")]


def random_request(rng: Random) -> tuple[str, dict]:
    user, role = rng.choice(["root", "u", "v", ""]), rng.choice(["root", "r", "s", ""])
    key, range_end = rng.choice([(b"a", b""), (b"b", b"c"), (b"c", b"\0"), (b"d", b"a"), (b"", b"")])
    keys = {"key": key, "range_end": range_end}
    additions = [
        ("UserAdd", {"name": user, "options": {"no_password": True}}),
        ("UserGrantRole", {"user": user, "role": role}),
        ("RoleAdd", {"name": role}),
        ("RoleGrantPermission", {"name": role, "perm": {"permType": rng.randrange(3), **keys}}),
    ]
    others = [("UserRevokeRole", {"name": user, "role": role}), ("RoleRevokePermission", {"role": role, **keys})]
    others += [(name, {"name": user}) for name in ("UserGet", "UserDelete")]
    others += [(name, {"role": role}) for name in ("RoleGet", "RoleDelete")]
    others += [(name, {}) for name in ("UserList", "RoleList", "AuthStatus", "Authenticate", "RoleGrantPermission")]
    return rng.choice(2 * additions + others)


class Administrator:
    """A client of one server's Auth service."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        self.metadata = []

    def send(self, name: str, fields: dict) -> object:
        """Return the response without its header and token, or the error. Keep the token for later calls."""
        request, response = (getattr(rpc, f"Auth{name.removeprefix('Auth')}{kind}") for kind in ("Request", "Response"))
        stub = self.channel.unary_unary(f"/etcdserverpb.Auth/{name}", request.SerializeToString, response.FromString)
        try:
            result = stub(request(**fields), metadata=self.metadata, timeout=WAIT_S)
        except grpc.RpcError as error:
            return error.code(), error.details()
        if name == "Authenticate":
            self.metadata, result.token = [("token", result.token)], ""
        result.ClearField("header")
        return result


def test_administration_matches_etcd(tmp_path):
    rng, root, other = Random(1), {"name": "root", "password": "p"}, {"name": "w", "password": ""}
    enable = ("AuthEnable", {})
    script = [random_request(rng) for _ in range(200)]
    # Enabling authentication fails until the user root exists and has the root role.
    script += [("UserDelete", {"name": "root"}), enable, ("UserAdd", root), enable, ("UserAdd", other)]
    script += [("UserGrantRole", {"user": "root", "role": "root"}), enable, ("UserList", {}), ("Authenticate", root)]
    script += [random_request(rng) for _ in range(300)]
    # Continue as a user without the root role.
    script += [("RoleAdd", {"name": "r"}), ("UserGrantRole", {"user": "w", "role": "r"}), ("Authenticate", other)]
    script += [("UserGet", {"name": "w"}), ("RoleGet", {"role": "r"}), *(random_request(rng) for _ in range(60))]
    # Change passwords, including the caller's own, and disable authentication.
    script += [("Authenticate", root), ("UserChangePassword", other), ("Authenticate", other)]
    script += [("UserChangePassword", root), enable, ("Authenticate", root), ("AuthDisable", {}), ("AuthStatus", {})]
    # Skip a known difference: like etcd 3.6 but unlike 3.5, kvstore reports that the root role may access all keys.
    script = [step for step in script if step != ("RoleGet", {"role": "root"})]
    with (
        etcd() as reference,
        run_cluster(tmp_path / "cluster", nodes=1) as cluster,
        grpc.insecure_channel(reference.endpoint(1)) as to_etcd,
        grpc.insecure_channel(cluster.endpoint(1)) as to_kvstore,
    ):
        if call_rpc(to_etcd, "Maintenance/Status", rpc.StatusRequest()).version.startswith("3.4"):
            pytest.skip("needs etcd 3.5; run make tools")
        ours, theirs = Administrator(to_kvstore), Administrator(to_etcd)
        results = [(step, ours.send(*step), theirs.send(*step)) for step in script]
    assert [result for result in results if result[1] != result[2]] == []
