"""A small certificate authority (CA) that issues node and client certificates, with ECDSA P-256 keys.

`kv-admin certs` and secured local clusters use it. A node certificate contains the node's id and hosts, and is valid
for both ends of a connection. A client certificate contains a user name and is valid only for the client's end, so it
cannot be used as a node certificate on the peer port.
"""

import ipaddress
import os
import re
import secrets
import tempfile
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.net.tls.config import NODE_URI_PREFIX, CertsDirectory, KeyPair, TlsConfigError, read_tls_file
from kvstore.system import platform
from kvstore.system.safe_paths import resolve_directory

CA_DAYS: Final = 3650
CERTIFICATE_DAYS: Final = 365
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
_CLOCK_SKEW: Final = timedelta(hours=1)  # a new certificate must be valid on machines whose clock is behind
_PEM: Final = serialization.Encoding.PEM


def ensure_certificates(path: Path, *, nodes: Iterable[int], users: Iterable[str] = ("root",)) -> CertsDirectory:
    """Make sure that `path` has the certificates for a local cluster: create missing ones, and renew expired ones."""
    directory = CertsDirectory(path)
    authority = Authority(path) if directory.ca.cert.exists() else Authority.create(path)
    for node_id in nodes:
        if not _is_current(directory.node(node_id).cert):
            authority.issue_node(node_id)
    for user in users:
        if not _is_current(directory.client(user).cert):
            authority.issue_client(user)
    return directory


class Authority:
    """The CA in a certificate directory. Issuing a certificate again replaces the old certificate and its key.

    Args:
        path: A directory with `ca.crt` and `ca.key`. During a CA rotation, `ca.crt` also holds other certificates.

    Raises:
        TlsConfigError: If the CA's files are missing or do not belong together.
    """

    def __init__(self, path: Path) -> None:
        self.directory = CertsDirectory(path)
        files = self.directory.ca
        try:
            key = serialization.load_pem_private_key(read_tls_file(files.key), password=None)
            bundle = x509.load_pem_x509_certificates(read_tls_file(files.cert))
        except FileNotFoundError as error:
            raise TlsConfigError(f"{error.filename} does not exist; 'kv-admin certs init' creates a CA") from error
        except (ValueError, TypeError) as error:
            raise TlsConfigError(f"{files.cert} and {files.key} must be unencrypted PEM files") from error

        matching = [certificate for certificate in bundle if certificate.public_key() == key.public_key()]
        if not matching or not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise TlsConfigError(f"{files.key} is not the ECDSA or RSA key of a certificate in {files.cert}")
        self._key = key
        self._certificate = matching[0]

    @classmethod
    def create(cls, path: Path, *, days: float = CA_DAYS) -> "Authority":
        """Create a CA in `path`, or raise `TlsConfigError` if there is one already."""
        files = CertsDirectory(path).ca
        refusal = f"{path} already has a CA; add certificates with 'kv-admin certs node' or 'client'"
        if files.cert.exists():
            raise TlsConfigError(refusal)
        # Check that the path is safe. Passing `created` also makes this create any missing directories.
        resolve_directory(path, created=[])
        key = ec.generate_private_key(ec.SECP256R1())
        # The random suffix gives each CA a distinct name, so that an old and a new CA can be in the same bundle.
        name = _name(f"kvstore CA {secrets.token_hex(4)}")
        builder = _start_certificate(name, key, days=days, is_ca=True).issuer_name(name)
        try:
            files.key.touch(mode=0o600, exist_ok=False)  # of several concurrent runs, only one can create the file
        except FileExistsError:
            raise TlsConfigError(refusal) from None
        _write_pair(files, builder.sign(key, hashes.SHA256()), key)
        return cls(path)

    def issue_node(self, node_id: int, hosts: Sequence[str] = (), *, days: float = CERTIFICATE_DAYS) -> KeyPair:
        """Issue a node's certificate.

        Args:
            node_id: The node's `--id`.
            hosts: DNS names and IP addresses at which the node is reached. Loopback is always included.

        Raises:
            TlsConfigError: If a host is neither a DNS name nor an IP address.
        """
        host_names = [parse_host(host) for host in (*hosts, *LOOPBACK_HOSTS)]
        names = list(dict.fromkeys(host_names))  # without duplicates
        names.append(x509.UniformResourceIdentifier(f"{NODE_URI_PREFIX}{node_id}"))
        usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        extensions = [usages, x509.SubjectAlternativeName(names)]
        return self._issue(self.directory.node(node_id), f"kvstore node {node_id}", extensions, days=days)

    def issue_client(self, user: str, *, days: float = CERTIFICATE_DAYS) -> KeyPair:
        """Issue a certificate whose common name is `user`, or raise `TlsConfigError` if that name is unsuitable."""
        has_valid_length = 0 < len(user.encode()) <= 64
        if not has_valid_length or "/" in user or not user.isprintable():
            raise TlsConfigError(f"{user!r} cannot name a certificate; use 1 to 64 printable bytes without '/'")
        usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
        return self._issue(self.directory.client(user), user, [usages], days=days)

    def _issue(self, files: KeyPair, name: str, extensions: Sequence[x509.ExtensionType], *, days: float) -> KeyPair:
        """Generate a key, sign a certificate for it with the common name `name`, and write both to `files`."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _start_certificate(_name(name), key, days=days, is_ca=False).issuer_name(self._certificate.subject)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        for ca_extension in self._certificate.extensions:
            if isinstance(ca_extension.value, x509.SubjectKeyIdentifier):
                issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(ca_extension.value)
                builder = builder.add_extension(issuer_key_id, critical=False)
        _write_pair(files, builder.sign(self._key, hashes.SHA256()), key)
        return files


def _is_current(path: Path) -> bool:
    """Return whether the certificate at `path` exists and has not expired."""
    if not path.exists():
        return False
    certificate = x509.load_pem_x509_certificate(read_tls_file(path))
    return certificate.not_valid_after_utc > _now()


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def parse_host(host: str) -> x509.GeneralName:
    """Convert a DNS name or an IP address to a subject alternative name, or raise `TlsConfigError`."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        if not re.fullmatch(r"(\*\.)?[\w-]+(\.[\w-]+)*", host, re.ASCII):
            raise TlsConfigError(f"{host!r} is not a DNS name or an IP address; omit any scheme and port") from None
        return x509.DNSName(host)


def _start_certificate(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, *, days: float, is_ca: bool
) -> x509.CertificateBuilder:
    """Return a builder with the fields that all certificates have. The caller adds the issuer and signs."""
    now = _now()
    expires_at = now + timedelta(days=days)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, expires_at) - _CLOCK_SKEW)
        .not_valid_after(expires_at)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _write_pair(files: KeyPair, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
    pem = key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _write(files.key, pem, mode=0o600)
    _write(files.cert, certificate.public_bytes(_PEM), mode=0o644)


def _write(path: Path, content: bytes, *, mode: int) -> None:
    """Replace a file atomically, because a running node may read it at any time."""
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", delete=False) as file:
        os.fchmod(file.fileno(), mode)
        file.write(content)
        file.flush()
        platform.fsync(file.fileno())
    Path(file.name).replace(path)


def _now() -> datetime:
    """Return the real time, even in a test that freezes `datetime.now`.

    The certificates that such a test creates are checked by other processes, whose clocks are not frozen.
    """
    return datetime.fromtimestamp(time.clock_gettime(time.CLOCK_REALTIME), UTC)
