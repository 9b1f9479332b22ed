"""TLS settings of one port, and the file names in a certificate directory."""

import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from kvcommon.limits import InputTooLarge, read_limited
from kvcommon.pem import PEM_BYTES_MAX

NODE_URI_PREFIX: Final = "urn:kvstore:node:"
"""A certificate with a subject alternative name such as `urn:kvstore:node:3` is valid only for that node id."""

CRL_BYTES_MAX: Final = 32 << 20  # over half a million entries


class TlsConfigError(Exception):
    """A certificate, key or TLS setting is unusable. The message is one line for the operator."""


def read_tls_file(path: Path, *, limit_bytes: int = PEM_BYTES_MAX) -> bytes:
    """Return the content of a file. Raise `TlsConfigError` if it is too large, or `OSError` if it cannot be read."""
    try:
        with path.open("rb") as file:
            return read_limited(file, limit_bytes=limit_bytes, subject=str(path))
    except InputTooLarge as error:
        raise TlsConfigError(str(error)) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsConfig:
    """The TLS settings of the client port, or of connections between peers. All files are in PEM format.

    Attributes:
        cert_file: This node's certificate, followed by any intermediate certificates.
        key_file: The unencrypted private key of `cert_file`.
        trusted_ca_file: Authorities that sign the other side's certificates. If None, no certificate is requested.
        crl_file: Certificate revocation lists. DER format is accepted too.
        verify_own_certificate: Refuse a `cert_file` that does not verify against `trusted_ca_file`.
        require_certificate: Reject clients without a certificate, provided that there is a `trusted_ca_file`.
        identifies_users: The common name of a client's certificate is its user name.
        allowed_cns: If not empty, the other side's certificate must have one of these common names.
        allowed_hostnames: If not empty, the other side's certificate must be valid for one of these hosts.
        cipher_suites: IANA names of the permitted TLS 1.2 cipher suites. Empty means secure defaults.
        accepts_plaintext: Also accept connections without TLS, which are not authenticated. For peers only.
        dials_plaintext: Connect to peers without TLS.
    """

    cert_file: Path
    key_file: Path
    trusted_ca_file: Path | None = None
    crl_file: Path | None = None
    verify_own_certificate: bool = False
    require_certificate: bool = True
    identifies_users: bool = True
    allowed_cns: tuple[str, ...] = ()
    allowed_hostnames: tuple[str, ...] = ()
    min_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    max_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
    cipher_suites: tuple[str, ...] = ()
    accepts_plaintext: bool = False
    dials_plaintext: bool = False


class KeyPair(NamedTuple):
    """The paths of a certificate and of its private key."""

    cert: Path
    key: Path


@dataclass(frozen=True, slots=True)
class CertsDirectory:
    """The files that `kv-admin certs` writes and `kv-server --certs-dir` reads."""

    path: Path

    @property
    def ca(self) -> KeyPair:
        """The certificate authority. Nodes and clients need only its certificate."""
        return self._pair("ca")

    def node(self, node_id: int) -> KeyPair:
        """Return the files that a node uses on both its client port and its peer port."""
        return self._pair(f"node{node_id}")

    def client(self, user: str) -> KeyPair:
        """Return the files that identify a client as `user`."""
        return self._pair(f"client.{user}")

    def _pair(self, stem: str) -> KeyPair:
        return KeyPair(self.path / f"{stem}.crt", self.path / f"{stem}.key")
