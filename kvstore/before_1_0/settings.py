"""The settings that an embedded store may have kept in its directory, and that a node no longer has."""

from typing import Final

DROPPED_SETTINGS: Final = ("peer_client_cert_auth", "tls_max_version", "warning_apply_duration")
