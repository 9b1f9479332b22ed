"""TLS for the client port, the peer port and outgoing peer connections, on top of Python's `ssl` module."""

from kvstore.net.tls.certificate import Certificate, CertificateCheck
from kvstore.net.tls.config import CertsDirectory, TlsConfig, TlsConfigError
from kvstore.net.tls.connection import TlsError, TlsTransport, warn_if_tls_on_plaintext_port
from kvstore.net.tls.credentials import TlsCredentials

__all__ = [
    "Certificate",
    "CertificateCheck",
    "CertsDirectory",
    "TlsConfig",
    "TlsConfigError",
    "TlsCredentials",
    "TlsError",
    "TlsTransport",
    "warn_if_tls_on_plaintext_port",
]
