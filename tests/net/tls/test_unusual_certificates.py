"""Certificates that etcd accepts, although strict parsers refuse them or cannot choose their common name."""

import base64
import random
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from kvclient import AsyncClient

from kvstore.cli.tls_flags import TlsFlags
from kvstore.net.ports import free_base_port
from kvstore.net.tls import Certificate, CertsDirectory
from kvstore.net.tls.authority import ensure_certificates
from kvstore.net.tls.certificate import parse_certificates, parse_revoked
from kvstore.server.server import Server
from tests.net.tls.certificates import write_crl
from tests.server.helpers import node_config
from tests.waiting import WAIT_S

# For each kind: the subject in the notation of RFC 4514, bytes to replace in the certificate, and etcd's user name.
KINDS = {
    "two common names": ("CN=root,CN=Users,DC=corp", (b"", b""), "root"),
    "root is not the last name": ("CN=Users,CN=root,DC=corp", (b"", b""), "Users"),
    "ampersand in a PrintableString": ("CN=root,O=R&D", (b"\x0c\x03R&D", b"\x13\x03R&D"), "root"),
    "ampersand in the name": ("CN=R&D", (b"\x0c\x03R&D", b"\x13\x03R&D"), "R&D"),
    "explicit critical=FALSE": ("CN=root", (b"\x01\x01\xff", b"\x01\x01\x00"), "root"),
    "telephone number": ("CN=root,2.5.4.20=555", (b"", b""), "root"),
    "country as a UTF8String": ("CN=root,C=DE", (b"\x13\x02DE", b"\x0c\x02DE"), "root"),
    "BMPString": ("CN=abcd", (b"\x0c\x04abcd", b"\x1e\x04\x00J\x00\xf6"), "Jö"),
}


def encode(tag: int, content: bytes) -> bytes:
    size = len(content)
    size_bytes = size.to_bytes((size.bit_length() + 7) // 8)
    return bytes([tag]) + (size_bytes if size < 0x80 else bytes([0x80 + len(size_bytes)]) + size_bytes) + content


def issue(certs: CertsDirectory, kind: str) -> Path:
    """Write a certificate of the given kind for the key of the user root, and return its path."""
    subject, (old, new), _ = KINDS[kind]
    ca_key = load_pem_private_key(certs.ca.key.read_bytes(), None)
    ordinary = x509.load_pem_x509_certificate(certs.client("root").cert.read_bytes())
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(ordinary.issuer, x509.Name.from_rfc4514_string(subject), ordinary.public_key(), 7)
    builder = builder.not_valid_before(now - timedelta(hours=1)).not_valid_after(now + timedelta(days=1))
    builder = builder.add_extension(x509.ExtendedKeyUsage([x509.OID_CLIENT_AUTH]), critical=True)
    signed = builder.sign(ca_key, hashes.SHA256()).tbs_certificate_bytes
    before, found, after = signed.rpartition(old) if old else (signed, old, b"")
    assert found == old
    signed = before + new + after

    ecdsa_with_sha256 = bytes.fromhex("300a06082a8648ce3d040302")
    signature = encode(0x03, b"\0" + ca_key.sign(signed, ec.ECDSA(hashes.SHA256())))
    body = base64.encodebytes(encode(0x30, signed + ecdsa_with_sha256 + signature))
    path = certs.path / "unusual.crt"
    path.write_bytes(b"-----BEGIN CERTIFICATE-----\n%b-----END CERTIFICATE-----\n" % body)
    return path


@pytest.fixture
def certs(tmp_path: Path) -> CertsDirectory:
    return ensure_certificates(tmp_path / "certs", nodes=[1])


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_client_is_the_user_that_it_is_in_etcd(tmp_path, certs, kind):
    user = KINDS[kind][2]
    tls, _ = TlsFlags.pop_from({"certs_dir": str(certs.path)}).for_node(1)
    config = node_config(tmp_path / "data", free_base_port(nodes=1), client_tls=tls)
    options = {"ca_cert": certs.ca.cert, "cert": issue(certs, kind), "key": certs.client("root").key, "timeout": WAIT_S}
    server = Server(config)
    try:
        await server.start()
        async with AsyncClient(f"https://{config.listen_client}", **options) as client:
            for name in {"root", user}:
                await client.auth.add_user(name, password=None)
                await client.auth.grant_role(name, "root")
            await client.auth.enable()
            await client.put("key", "value")
    finally:
        await server.stop()
    assert parse_certificates(options["cert"].read_bytes())[0].common_name == user


def test_fields_agree_with_another_parser(certs):
    pem = certs.node(1).cert.read_bytes()
    (certificate,) = parse_certificates(pem)
    other = x509.load_pem_x509_certificate(pem)
    assert (certificate.not_before, certificate.not_after) == (other.not_valid_before_utc, other.not_valid_after_utc)
    assert (certificate.dns_names, certificate.ip_addresses) == (("localhost",), ("127.0.0.1", "::1"))
    assert parse_revoked(write_crl(certs, certs.node(1).cert).read_bytes()) == {certificate.serial}


@pytest.mark.parametrize("parse", [Certificate.from_der, parse_revoked])
def test_damaged_input_raises_only_value_errors(certs, parse):
    certificate = x509.load_pem_x509_certificate(certs.node(1).cert.read_bytes()).public_bytes(Encoding.DER)
    crl = write_crl(certs, certs.node(1).cert, encoding=Encoding.DER).read_bytes()
    intact, other_kind = (crl, certificate) if parse is parse_revoked else (certificate, crl)
    for damaged in (other_kind, *(intact[:length] for length in range(len(intact)))):
        with pytest.raises(ValueError):  # noqa: PT011
            parse(damaged)

    rng = random.Random(0)
    refusals = 0
    for position in range(len(intact)):
        try:
            parse(intact[:position] + rng.randbytes(1) + intact[position + 1 :])
        except ValueError:
            refusals += 1
    assert refusals


@pytest.mark.slow
@pytest.mark.needs("openssl")
@pytest.mark.parametrize(
    "attribute", ["telephoneNumber=555", "x500UniqueIdentifier=a", "postalAddress=a", "UID=a", "unstructuredName=a"]
)
def test_any_attribute_may_be_in_the_name_of_the_ca(tmp_path, attribute):
    cert, key = tmp_path / "ca.crt", tmp_path / "ca.key"
    command = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", f"/CN=ca/{attribute}"]
    subprocess.run([*command, "-out", cert, "-keyout", key], check=True, capture_output=True)
    (certificate,) = parse_certificates(cert.read_bytes())
    assert certificate.common_name == "ca"

    now = datetime.now(UTC)
    issuer = x509.load_pem_x509_certificate(cert.read_bytes()).subject
    revoked = x509.RevokedCertificateBuilder(certificate.serial[1], now).build()
    builder = x509.CertificateRevocationListBuilder(issuer, now, now, [], [revoked])
    revocations = builder.sign(load_pem_private_key(key.read_bytes(), None), None)
    assert parse_revoked(revocations.public_bytes(Encoding.PEM)) == {certificate.serial}
