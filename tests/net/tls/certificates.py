"""Certificates and revocation lists for tests."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from kvstore.net.tls import CertsDirectory, TlsConfig, TlsCredentials
from kvstore.net.tls.config import KeyPair


def node_tls_config(certs: CertsDirectory, node_id: int) -> TlsConfig:
    """Return the settings that `--certs-dir` gives a node on both ports."""
    cert, key = certs.node(node_id)
    return TlsConfig(cert_file=cert, key_file=key, trusted_ca_file=certs.ca.cert, verify_own_certificate=True)


def issue_for_host(certs: CertsDirectory, host: str, common_name: str | None = None) -> KeyPair:
    """Issue a certificate as other tools do: for server and client use, naming a host but no node id."""
    authority = trustme.CA.from_pem(certs.ca.cert.read_bytes(), certs.ca.key.read_bytes())
    path = certs.path / f"{common_name or host}.pem"
    authority.issue_cert(host, common_name=common_name).private_key_and_cert_chain_pem.write_to_path(path)
    return KeyPair(path, path)


def write_crl(certs: CertsDirectory, *revoked: Path, encoding: Encoding = Encoding.PEM) -> Path:
    now, issuer = datetime.now(UTC), x509.load_pem_x509_certificate(certs.ca.cert.read_bytes()).subject
    builder = x509.CertificateRevocationListBuilder(issuer, now, now + timedelta(days=1))
    for path in revoked:
        serial = x509.load_pem_x509_certificate(path.read_bytes()).serial_number
        builder = builder.add_revoked_certificate(x509.RevokedCertificateBuilder(serial, now).build())
    crl = builder.sign(load_pem_private_key(certs.ca.key.read_bytes(), None), hashes.SHA256())
    (certs.path / "ca.crl").write_bytes(crl.public_bytes(encoding))
    return certs.path / "ca.crl"


def tls_credentials(certs: CertsDirectory, files: KeyPair, **settings) -> TlsCredentials:
    """Return credentials that trust `certs` and present `files`, even if a node would refuse to start with them."""
    # The constructor validates its files, so give it those of node 1 and load `files` afterwards.
    cert, key = certs.node(1)
    tls = TlsCredentials(TlsConfig(cert_file=cert, key_file=key, trusted_ca_file=certs.ca.cert, **settings))
    for context in (tls.current.client_context, tls.current.server_context):
        context.load_cert_chain(*files)
    return tls


def logged_reasons(caplog) -> str:
    """Return the `reason` fields of the captured log records, one per line."""
    return "\n".join(str(getattr(record, "reason", "")) for record in caplog.records)
