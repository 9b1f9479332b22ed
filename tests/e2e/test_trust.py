"""Every program that verifies a node accepts any CA of its chain, and no other."""

import pytest
import trustme
import truststore
from click.testing import CliRunner
from kvclient import Client
from kvclient.errors import TlsError
from kvclient.shared.credentials import Credentials

from kvstore.cli import admin
from kvstore.net.tls.config import TlsConfig
from kvstore.system.processes import http_get
from tests.client.cli import runner
from tests.e2e.clusters import server_with_prelude
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


@pytest.mark.long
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


@pytest.mark.e2e
@pytest.mark.slow
def test_machine_cas_stay_untrusted_beside_pip_system_certs(tmp_path, monkeypatch, request, nodes):
    """That package injects truststore into every process of its environment."""
    for name in ("own", "public"):
        authority = trustme.CA()
        authority.cert_pem.write_to_path(tmp_path / f"{name}-ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / f"{name}.pem")
    monkeypatch.chdir(tmp_path)
    node = nodes[1]
    command = server_with_prelude("import truststore; truststore.inject_into_ssl()")
    tls = ("--cert-file=public.pem", "--key-file=public.pem", "--trusted-ca-file=own-ca.pem", "--client-cert-auth")
    node.run((*command, "--id=1", f"--peers=1={node.peer_address}", *tls), SSL_CERT_FILE="public-ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", "public-ca.pem")
    truststore.inject_into_ssl()
    request.addfinalizer(truststore.extract_from_ssl)

    with Client(node.client_address, ca_cert="public-ca.pem", cert="own.pem", timeout=WAIT_S) as client:
        client.put("key", "value")

    def is_served(ca_cert: str | None, cert: str) -> bool:
        """Try the client's TLS context once, whereas a client would try until its timeout."""
        context = Credentials(ca_cert=ca_cert, cert=cert).tls_context()
        context.set_alpn_protocols(["http/1.1"])
        return bool(http_get(node.client_address, "/version", timeout_s=WAIT_S, tls=context))

    assert is_served("public-ca.pem", "own.pem")
    assert is_served(None, "own.pem")  # without a CA file, the machine's CAs apply
    assert (is_served("own-ca.pem", "own.pem"), is_served("public-ca.pem", "public.pem")) == (False, False)
