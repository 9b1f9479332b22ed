"""Loading and reloading certificates, and matching their host names."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from kvstore.net.tls import TlsConfigError, TlsCredentials
from kvstore.net.tls.authority import Authority, ensure_certificates
from kvstore.net.tls.certificate import parse_certificates
from tests.net.tls.certificates import issue_for_host, logged_reasons, node_tls_config, write_crl
from tests.waiting import until


@pytest.fixture
def certs(tmp_path):
    return ensure_certificates(tmp_path, nodes=[1, 2])


def install_on_node_1(files, certs) -> None:
    for source, target in zip(files, certs.node(1), strict=True):
        shutil.copy(source, target)


# Maps the expected error text to a function that damages node 1's files.
MISTAKES = {
    "key mismatch": lambda certs: shutil.copy(certs.node(2).key, certs.node(1).key),
    "expired on": lambda certs: Authority(certs.path).issue_node(1, days=-1),
    "not signed by a trusted CA": lambda certs: install_on_node_1(
        Authority.create(certs.path / "other").issue_node(1), certs
    ),
    "is a client certificate": lambda certs: install_on_node_1(certs.client("root"), certs),
    "not a PEM certificate": lambda certs: certs.node(1).cert.write_bytes(certs.node(2).cert.read_bytes()[:200]),
    "unencrypted PEM private key": lambda certs: certs.node(1).key.write_bytes(b""),
    "No such file": lambda certs: certs.node(1).key.unlink(),
}


@pytest.mark.slow
@pytest.mark.parametrize("cause", MISTAKES)
async def test_bad_files_prevent_a_start_and_are_ignored_at_reload(certs, cause, caplog):
    tls = TlsCredentials(node_tls_config(certs, 1))
    original = tls.current
    MISTAKES[cause](certs)
    with pytest.raises(TlsConfigError, match=cause):
        TlsCredentials(node_tls_config(certs, 1))
    await tls.reload()
    await tls.reload()
    assert tls.current is original
    assert logged_reasons(caplog).count(cause) == 1

    Authority(certs.path).issue_node(1)
    await tls.reload()
    assert tls.current.certificate != original.certificate
    assert tls.reload_error is None


async def test_another_nodes_certificate_is_ignored_at_reload(certs):
    """The node requires its certificate to name node 1, at any address."""
    tls = TlsCredentials(
        node_tls_config(certs, 1),
        check_own_names=lambda certificate: certificate.node_mismatch_reason(1, addresses=()),
    )
    install_on_node_1(certs.node(2), certs)
    await tls.reload()
    assert "belongs to node 2" in tls.reload_error
    assert tls.current.certificate.node_ids == ("1",)


def append_expired_ca(certs) -> None:
    expired = Authority.create(certs.path / "expired", days=-1).directory.ca.cert
    certs.node(1).cert.write_bytes(certs.node(1).cert.read_bytes() + expired.read_bytes())


# Maps the expected error text to node 1's settings and a change to its files. The test revokes node 2's certificate.
# With `verify_own_certificate` off, a node starts even if its certificate does not verify against its own CA file.
REJECTED_BY_OTHERS = {
    "not signed by a trusted CA": ({"verify_own_certificate": False}, MISTAKES["not signed by a trusted CA"]),
    "allowed common name": (
        {"allowed_cns": ("kvstore node 1",)},
        lambda certs: install_on_node_1(issue_for_host(certs, "localhost"), certs),
    ),
    "has been revoked": ({}, lambda certs: install_on_node_1(certs.node(2), certs)),
    "the intermediate": ({"verify_own_certificate": False, "trusted_ca_file": None}, append_expired_ca),
}


@pytest.mark.parametrize("cause", REJECTED_BY_OTHERS)
async def test_certificate_that_others_would_reject_is_loaded_only_by_a_restart(certs, cause):
    settings, make_mistake = REJECTED_BY_OTHERS[cause]
    config = replace(node_tls_config(certs, 1), crl_file=write_crl(certs, certs.node(2).cert), **settings)
    tls = TlsCredentials(config)
    original = tls.current
    make_mistake(certs)
    await tls.reload()
    assert tls.current is original
    assert cause in tls.reload_error
    assert TlsCredentials(config).current.content != original.content  # a restart loads the changed files


async def test_client_ca_and_server_certificate_rotate_independently(certs):
    tls = TlsCredentials(replace(node_tls_config(certs, 1), verify_own_certificate=False))
    server_ca = Authority(certs.path)
    shutil.copy(Authority.create(certs.path / "clients").directory.ca.cert, certs.ca.cert)
    await tls.reload()
    assert tls.current.authorities == parse_certificates(certs.ca.cert.read_bytes())
    renewed = server_ca.issue_node(1)
    await tls.reload()
    assert [tls.current.certificate] == parse_certificates(renewed.cert.read_bytes())


async def test_expiring_certificate_is_logged(certs, caplog):
    Authority(certs.path).issue_node(1, days=0.005)
    # `watch` is the background task that reloads changed files and checks expiry dates.
    task = asyncio.create_task(TlsCredentials(node_tls_config(certs, 1)).watch())
    await until(lambda: "expires soon" in caplog.text)
    task.cancel()
    assert [record.file for record in caplog.records] == [certs.node(1).cert]


def test_host_matching(certs):
    files = Authority(certs.path).issue_node(1, ["*.db.example", "Exact.example", "*.0.0.9"])
    [certificate] = parse_certificates(files.cert.read_bytes())
    valid = ["a.db.example", "EXACT.example.", "[0::1]", "127.0.0.1"]  # `issue_node` always adds loopback addresses
    invalid = ["db.example", ".db.example", "a.b.db.example", "a.db.example.org", "10.0.0.9", "kvstore node 1", ""]
    assert [host for host in valid + invalid if certificate.host_mismatch_reason([host]) is None] == valid
