"""TLS for the client port, the peer port and outgoing peer connections, on top of Python's `ssl` module."""

from kvstore.net.tls.config import CertsDirectory, TlsConfig, TlsConfigError
from kvstore.net.tls.connection import client_common_name

__all__ = ["CertsDirectory", "TlsConfig", "TlsConfigError", "client_common_name"]
