"""etcd's TLS flags, which `kv-server` and `kvstore-etcd` share."""

import ssl
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from kvstore.net.tls import CertsDirectory, TlsConfig
from kvstore.server.config import ConfigError

F = TypeVar("F", bound=Callable[..., Any])

_VERSIONS: Final = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
# As in etcd, a boolean flag may be given alone, which means true, or with a value.
_BOOLEAN: Final[dict[str, Any]] = {"type": bool, "is_flag": False, "flag_value": "true", "metavar": "[true|false]"}
_OPTIONS: Final = (
    click.option("--cert-file", metavar="FILE", help="Certificate of the client port. Reloaded when it changes."),
    click.option("--key-file", metavar="FILE", help="Private key of --cert-file."),
    click.option("--trusted-ca-file", metavar="FILE", help="CAs that sign client certificates. Clients then need one."),
    click.option("--client-cert-auth", **_BOOLEAN, help="Require client certificates, and take the user from the CN."),
    click.option("--client-crl-file", metavar="FILE", help="Revocation list for the client port."),
    click.option("--client-cert-allowed-hostname", metavar="HOST,…", help="Clients need one of these as a SAN."),
    click.option("--peer-cert-file", metavar="FILE", help="Certificate for both ends of peer connections."),
    click.option("--peer-key-file", metavar="FILE", help="Private key of --peer-cert-file."),
    click.option("--peer-trusted-ca-file", metavar="FILE", help="CAs that sign peer certificates."),
    click.option("--peer-client-cert-auth", **_BOOLEAN, help="Require peer certificates. Implied by peer TLS."),
    click.option("--peer-crl-file", metavar="FILE", help="Revocation list for incoming and outgoing peer connections."),
    click.option("--peer-cert-allowed-cn", metavar="NAME,…", help="Peers need one of these as their CN."),
    click.option("--peer-cert-allowed-hostname", metavar="HOST,…", help="Peers need one of these as a SAN."),
    click.option("--tls-min-version", metavar="VERSION", help="TLS1.2 or TLS1.3.  [default: TLS1.2]"),
    click.option("--tls-max-version", metavar="VERSION", help="TLS1.2 or TLS1.3.  [default: TLS1.3]"),
    click.option(
        "--cipher-suites",
        metavar="NAME,…",
        help="TLS 1.2 cipher suites by IANA name.  [default: ECDHE with AES-GCM or ChaCha20]",
    ),
)


def tls_options(command: F) -> F:
    """Add the TLS flags to a click command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFlags:
    """The values of the TLS flags. As in etcd, an empty value is the same as an omitted flag."""

    cert_file: str | None
    key_file: str | None
    trusted_ca_file: str | None
    client_cert_auth: bool | None
    client_crl_file: str | None
    client_cert_allowed_hostname: str | None
    peer_cert_file: str | None
    peer_key_file: str | None
    peer_trusted_ca_file: str | None
    peer_client_cert_auth: bool | None
    peer_crl_file: str | None
    peer_cert_allowed_cn: str | None
    peer_cert_allowed_hostname: str | None
    tls_min_version: str | None
    tls_max_version: str | None
    cipher_suites: str | None

    @classmethod
    def pop_from(cls, settings: dict[str, Any]) -> "TlsFlags":
        """Remove the TLS flags from a command's parameters and return them."""
        return cls(**{field.name: settings.pop(field.name) for field in fields(cls)})

    def with_certs_dir(self, directory: CertsDirectory, node_id: int) -> tuple[TlsConfig, TlsConfig]:
        """Return the settings for the client port and for peers when `--certs-dir` is given.

        `--client-cert-auth=false` makes client certificates optional. A certificate that is presented still
        identifies the user.

        Args:
            directory: Supplies each file that no flag names.
            node_id: Selects the node's certificate in `directory`.

        Raises:
            ConfigError: If the flags conflict.
        """
        (cert, key), ca = directory.node(node_id), directory.ca.cert
        files = {"cert_file": cert, "key_file": key, "trusted_ca_file": ca}
        files |= {f"peer_{name}": path for name, path in files.items()}
        defaults: dict[str, Any] = {name: str(path) for name, path in files.items() if not getattr(self, name)}
        flags = replace(self, **defaults, client_cert_auth=True)
        client, peer = flags.client(), flags.peer()
        assert client is not None
        assert peer is not None
        client = replace(
            client,
            require_certificate=self.client_cert_auth is not False or bool(client.allowed_hostnames),
            # Check the node's certificate against the trusted CA only if both come from `directory`. Otherwise the
            # node and its clients may have different CAs.
            verify_own_certificate=not (self.cert_file or self.trusted_ca_file),
        )
        return client, peer

    def client(self) -> TlsConfig | None:
        """Return the client port's settings, or None for plaintext. Raises `ConfigError` if they are incomplete."""
        restrictions = ("client_cert_auth", "client_crl_file", "client_cert_allowed_hostname")
        self._require(("trusted_ca_file",), if_any=restrictions)
        self._require(("cert_file", "key_file"), if_any=("cert_file", "key_file", "trusted_ca_file"))
        if not (self.cert_file and self.key_file):
            return None
        return replace(
            self._config(self.cert_file, self.key_file, ca=self.trusted_ca_file, crl=self.client_crl_file),
            identifies_users=bool(self.client_cert_auth),
            allowed_hostnames=_split(self.client_cert_allowed_hostname),
        )

    def peer(self) -> TlsConfig | None:
        """Return the settings for peers, or None for plaintext. Raises `ConfigError` if they are incomplete."""
        peer_flags = tuple(field.name for field in fields(self) if field.name.startswith("peer_"))
        self._require(("peer_cert_file", "peer_key_file", "peer_trusted_ca_file"), if_any=peer_flags)
        if not (self.peer_cert_file and self.peer_key_file):
            return None
        return replace(
            self._config(self.peer_cert_file, self.peer_key_file, ca=self.peer_trusted_ca_file, crl=self.peer_crl_file),
            verify_own_certificate=True,
            allowed_cns=_split(self.peer_cert_allowed_cn),
            allowed_hostnames=_split(self.peer_cert_allowed_hostname),
        )

    def _require(self, needed: tuple[str, ...], *, if_any: tuple[str, ...]) -> None:
        given = [name for name in if_any if getattr(self, name)]
        if given and (missing := [name for name in needed if not getattr(self, name)]):
            raise ConfigError(f"--{given[0]} needs --{' and --'.join(missing)}".replace("_", "-"))

    def _config(self, cert: str, key: str, *, ca: str | None, crl: str | None) -> TlsConfig:
        lowest, highest = self.tls_min_version or "TLS1.2", self.tls_max_version or "TLS1.3"
        if lowest not in _VERSIONS or highest not in _VERSIONS or lowest > highest:
            raise ConfigError(
                f"--tls-min-version ({lowest}) and --tls-max-version ({highest}) must be TLS1.2 or TLS1.3, in order"
            )
        if lowest == "TLS1.3" and self.cipher_suites:
            raise ConfigError("--cipher-suites applies only to TLS 1.2, which --tls-min-version excludes")
        return TlsConfig(
            cert_file=Path(cert),
            key_file=Path(key),
            trusted_ca_file=Path(ca) if ca else None,
            crl_file=Path(crl) if crl else None,
            min_version=_VERSIONS[lowest],
            max_version=_VERSIONS[highest],
            cipher_suites=_split(self.cipher_suites),
        )


def _split(text: str | None) -> tuple[str, ...]:
    return tuple(filter(None, map(str.strip, (text or "").split(","))))
