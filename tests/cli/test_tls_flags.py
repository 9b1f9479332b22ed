"""The TLS flags of `kv-server` and `kvstore-etcd`, and `kv-admin certs`.

`kvstore-etcd` starts the same server from etcd's flags. The fixture `config_or_exit_status` runs either command without
serving, and returns the configuration that it built, or its exit status if it refused the flags.
"""

import asyncio
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli import admin, etcd, server
from kvstore.net.tls import CertsDirectory
from kvstore.net.tls.authority import Authority, ensure_certificates
from kvstore.net.tls.certificate import parse_certificates
from kvstore.server.config.server_config import Address
from kvstore.server.monitoring.logs import configure_logging
from kvstore.server.tls import NodeTls
from tests.net.tls.certificates import node_tls_config
from tests.net.tls.test_credentials import MISTAKES

CERT_AND_KEY = ("--cert-file=a", "--key-file=b")


@pytest.mark.parametrize(
    "flags",
    [["--listen-client=0.0.0.0:1"], ["--listen-peer=[::]:2", *CERT_AND_KEY], ["--id=1", "--peers=1=10.0.0.1:2"]],
)
def test_plaintext_beyond_loopback_needs_insecure(config_or_exit_status, capfd, flags):
    assert config_or_exit_status(server.main, *flags) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert "--certs-dir" in line
    assert "--insecure" in line
    assert config_or_exit_status(server.main, *flags, "--insecure").exposed_plaintext_addresses()
    assert not config_or_exit_status(server.main, *flags, "--certs-dir=certs").exposed_plaintext_addresses()


def test_certs_dir_requires_client_certificates_by_default(config_or_exit_status):
    config = config_or_exit_status(server.main, "--certs-dir=certs")
    assert config.client_tls == config.peer_tls == node_tls_config(CertsDirectory(Path("certs")), 1)
    assert config.advertise_client == "https://127.0.0.1:2379"

    Path("node.toml").write_text('certs-dir = "certs"\nclient-cert-auth = false')
    config = config_or_exit_status(server.main, "--config=node.toml")
    assert (config.client_tls.require_certificate, config.peer_tls.require_certificate) == (False, True)


@pytest.mark.parametrize("cause", MISTAKES)
def test_dry_run_refuses_the_files_that_a_start_refuses(config_or_exit_status, capfd, cause):
    certs = ensure_certificates(Path("certs"), nodes=[1, 2])
    assert config_or_exit_status(server.main, "--certs-dir=certs", "--dry-run") == 0
    MISTAKES[cause](certs)
    assert config_or_exit_status(server.main, "--certs-dir=certs", "--dry-run") == 2
    assert cause in capfd.readouterr().err


def start_tls(config) -> NodeTls:
    """Load a node's certificates and let it log its first warnings."""
    tls = NodeTls(config)

    async def watch_briefly():
        # `watch` reloads changed files and warns about expiring certificates until it is cancelled.
        await asyncio.wait([asyncio.create_task(tls.watch())], timeout=0.01)

    asyncio.run(watch_briefly())
    return tls


def test_expiry_of_an_intermediate_ca_is_a_warning_and_a_metric(config_or_exit_status, capfd):
    chain = ensure_certificates(Path("certs"), nodes=[1]).node(1).cert
    expiring = Authority.create(Path("other"), days=0.005).directory.ca.cert.read_bytes()
    chain.write_bytes(chain.read_bytes() + expiring)
    config = config_or_exit_status(server.main, "--certs-dir=certs")
    configure_logging(level="info", log_format="text", node_id=1)  # the command's own log has ended with it
    expiry_metric, *_ = start_tls(config).collect()
    assert (
        min(sample.value for sample in expiry_metric.samples) == parse_certificates(expiring)[0].not_after.timestamp()
    )
    assert "expires soon" in capfd.readouterr().err


def test_etcd_urls_choose_tls_per_address(config_or_exit_status):
    flags = (*CERT_AND_KEY, "--trusted-ca-file=c", "--listen-client-urls=https://10.0.0.1:1,http://10.0.0.1:2")
    config = config_or_exit_status(etcd.main, *flags)
    assert config.exposed_plaintext_addresses() == [Address("10.0.0.1", 2)]
    # With `identifies_users`, the common name of a client's certificate is taken as its user name.
    assert (config.client_tls.require_certificate, config.client_tls.identifies_users) == (True, False)
    assert config_or_exit_status(etcd.main, "--client-cert-auth", *flags).client_tls.identifies_users


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (["--key-file=b"], "needs --cert-file"),
        ([*CERT_AND_KEY, "--client-crl-file=c"], "needs --trusted-ca-file"),
        (["--peer-cert-file=a", "--peer-key-file=b"], "needs --peer-trusted-ca-file"),
        ([*CERT_AND_KEY, "--tls-min-version=TLS1.1"], "TLS1.2 or TLS1.3"),
        (["--id=2", "--listen-peer=127.0.0.1:2", "--join=https://a:1"], "needs TLS certificates"),
    ],
)
def test_incomplete_settings_are_refused(config_or_exit_status, capfd, flags, error):
    assert config_or_exit_status(server.main, *flags) == 2
    assert error in capfd.readouterr().err


def test_certs_commands(tmp_path):
    def run(*arguments: str):
        return CliRunner().invoke(admin.cli, ["certs", *arguments, "--certs-dir", str(tmp_path)])

    assert "certs init" in run("node", "1").output
    assert "omit any scheme and port" in run("init", "1=db1:2380").output
    assert run("init", "1=db1,10.0.0.1,fd00:ab::1").exit_code == 0
    assert "fd00:ab::1" in run("list").output  # ":ab:" must not be rendered as an emoji
    assert "already has a CA" in run("init").output
    assert "cannot name a certificate" in run("client", "../a").output
    before = (tmp_path / "node1.crt").read_bytes()
    run("node", "1")
    assert (tmp_path / "node1.crt").read_bytes() != before
    hosts = {row["file"]: row["hosts"] for row in json.loads(run("list", "-o", "json").output)}
    assert {"db1", "10.0.0.1"} < set(hosts["node1.crt"])
    assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*.key")} == {0o600}
