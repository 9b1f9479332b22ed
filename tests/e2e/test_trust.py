"""Every program that verifies a node accepts any CA of its chain, and no other."""

import pytest
import trustme
from click.testing import CliRunner
from kvclient import Client
from kvclient.errors import TlsError

from kvstore.cli import admin
from kvstore.net.tls.config import TlsConfig
from tests.client.cli import runner
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


@pytest.mark.slow
def test_any_ca_of_the_chain_is_enough(tmp_path, monkeypatch):
    root = trustme.CA()
    intermediate = root.create_child_ca()
    issuer = intermediate.create_child_ca()
    node, trusted, bundle = tmp_path / "node.pem", tmp_path / "ca.pem", tmp_path / "bundle.json"
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(node)
    with InProcessCluster(nodes=1, client_tls=TlsConfig(cert_file=node, key_file=node)) as cluster:
        for authority in (root, intermediate, issuer):
            authority.cert_pem.write_to_path(trusted)
            with Client(cluster.endpoints, ca_cert=trusted, timeout=WAIT_S) as client:
                client.put("key", "value")
            variables = {"KV_ENDPOINTS": cluster.endpoint(1), "KV_CACERT": str(trusted)}
            runner.CliRunner(monkeypatch, **variables).ok("get", "key")
            CliRunner().invoke(admin.cli, ["doctor", f"--bundle={bundle}", f"--timeout={WAIT_S}"], env=variables)
            assert "kvstore_build_info" in bundle.read_text()  # the metrics come over a connection of their own
            bundle.unlink()

        intermediate.create_child_ca().cert_pem.write_to_path(trusted)
        with Client(cluster.endpoints, ca_cert=trusted, timeout=WAIT_S) as client, pytest.raises(TlsError):
            client.get("key")
