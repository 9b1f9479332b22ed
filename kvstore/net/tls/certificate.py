"""Parses X.509 certificates and revocation lists, and checks which hosts and nodes a certificate is valid for.

Verifying signatures and validity periods is left to OpenSSL.

`cryptography` is imported on first use, because it takes 8 MiB of memory that a node without TLS does not need.
"""

import ipaddress
import re
import ssl
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypeAlias

from kvstore.net.tls.config import NODE_URI_PREFIX

EXPIRY_WARNING: Final = timedelta(days=30)

Serial: TypeAlias = tuple[str, int]
"""An issuer's name and a serial number, which together identify a certificate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificate:
    """The fields of a certificate that decide what its holder may do.

    Attributes:
        common_name: The subject's CN, or empty unless there is exactly one.
        dns_names: DNS subject alternative names (SANs), in lower case.
        ip_addresses: IP address SANs, in canonical form.
        node_ids: The ids in SANs of the form `urn:kvstore:node:ID`.
        allows_server_auth: The extended key usage permits server authentication, or is unrestricted.
    """

    serial: Serial
    common_name: str
    dns_names: tuple[str, ...]
    ip_addresses: tuple[str, ...]
    node_ids: tuple[str, ...]
    allows_server_auth: bool
    not_before: datetime
    not_after: datetime

    @classmethod
    def from_der(cls, der: bytes) -> "Certificate":
        """Parse a DER certificate, or raise `ValueError`."""
        from cryptography import x509  # noqa: PLC0415

        try:
            parsed = x509.load_der_x509_certificate(der)
            extensions = {type(extension.value): extension.value for extension in parsed.extensions}
        except (x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
            raise ValueError(str(error)) from error

        names = extensions.get(x509.SubjectAlternativeName, ())
        uris = [name.value for name in names if isinstance(name, x509.UniformResourceIdentifier)]
        usages = extensions.get(x509.ExtendedKeyUsage)
        common_names = parsed.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        return cls(
            serial=(parsed.issuer.rfc4514_string(), parsed.serial_number),
            common_name=str(common_names[0].value) if len(common_names) == 1 else "",
            dns_names=tuple(name.value.lower().rstrip(".") for name in names if isinstance(name, x509.DNSName)),
            ip_addresses=tuple(str(name.value) for name in names if isinstance(name, x509.IPAddress)),
            node_ids=tuple(uri.removeprefix(NODE_URI_PREFIX) for uri in uris if uri.startswith(NODE_URI_PREFIX)),
            allows_server_auth=usages is None or x509.OID_SERVER_AUTH in usages,
            not_before=parsed.not_valid_before_utc,
            not_after=parsed.not_valid_after_utc,
        )

    def __str__(self) -> str:
        return f"certificate {self.common_name!r}"

    @property
    def is_server_certificate(self) -> bool:
        """Whether the certificate can identify a node: it allows server use, and contains a host or node id."""
        return self.allows_server_auth and bool(self.node_ids or self.dns_names or self.ip_addresses)

    @property
    def overdue_at(self) -> datetime:
        """The time at which the certificate's renewal becomes overdue.

        That is `EXPIRY_WARNING` (30 days) before it expires, or when a quarter of its lifetime is left, whichever is
        later.
        """
        # Short-lived certificates are usually renewed automatically when a third of their lifetime is left. So with
        # only a quarter left, the renewal has been missed.
        lifetime = self.not_after - self.not_before
        return self.not_after - min(EXPIRY_WARNING, lifetime / 4)

    def host_mismatch_reason(self, hosts: Collection[str]) -> str | None:
        """Return why the certificate is valid for none of `hosts`, or None if it is valid for one."""
        if any(map(self._covers, hosts)):
            return None
        names = ", ".join((*self.dns_names, *self.ip_addresses)) or "no host"
        return f"wrong host name: {self} is valid for {names}, not for {' or '.join(hosts)}"

    def node_mismatch_reason(self, node_id: int | None, addresses: Collection[str]) -> str | None:
        """Return why the certificate does not belong to a node, or None if it does.

        A certificate that contains a node id belongs to that node on any host. Any other certificate belongs to the
        nodes on the hosts that it lists.

        Args:
            node_id: The node's `--id`, or None for any node.
            addresses: The node's possible addresses as `HOST:PORT`. If empty, the host is not checked.
        """
        if not self.is_server_certificate:
            return f"{self} is a client certificate; a node needs one with serverAuth usage and its host as a SAN"
        if self.node_ids:
            if node_id is None or str(node_id) in self.node_ids:
                return None
            return f"{self} belongs to node {', '.join(self.node_ids)}, not to node {node_id}"
        if not addresses:
            return None
        hosts = [address.rpartition(":")[0] for address in addresses]
        return self.host_mismatch_reason(hosts)

    def _covers(self, host: str) -> bool:
        """Return whether the certificate is valid for `host`.

        As in RFC 9525, the common name does not count, and a wildcard stands for one whole leftmost label.
        """
        try:
            return str(ipaddress.ip_address(host.strip("[]"))) in self.ip_addresses
        except ValueError:
            name = host.lower().rstrip(".")
            label, _, parent = name.partition(".")
            matches_wildcard = bool(label and parent) and f"*.{parent}" in self.dns_names
            return name in self.dns_names or matches_wildcard


CertificateCheck: TypeAlias = Callable[[Certificate], str | None]
"""Returns why a certificate is unacceptable, or None to accept it."""


def parse_certificates(pem: bytes) -> list[Certificate]:
    """Parse all certificates in a PEM file. Raises `ValueError` if there is none, or one is damaged."""
    blocks = _pem_blocks(pem, b"CERTIFICATE")
    if not blocks:
        raise ValueError("no certificate found")
    return [Certificate.from_der(ssl.PEM_cert_to_DER_cert(block.decode("ascii"))) for block in blocks]


def parse_revoked(content: bytes) -> frozenset[Serial]:
    """Return the issuer and serial number of each revoked certificate.

    `content` is either one revocation list in DER format, or one or more lists in PEM format. As in etcd, the file is
    trusted like any other setting: its signature and its date of expiry are not checked.

    Raises:
        ValueError: If a list is malformed.
    """
    from cryptography import x509  # noqa: PLC0415

    try:
        revocation_lists = [x509.load_pem_x509_crl(block) for block in _pem_blocks(content, b"X509 CRL")]
        if not revocation_lists:
            revocation_lists = [x509.load_der_x509_crl(content)]
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from error

    revoked: set[Serial] = set()
    for crl in revocation_lists:
        revoked.update((crl.issuer.rfc4514_string(), entry.serial_number) for entry in crl)
    return frozenset(revoked)


def _pem_blocks(content: bytes, label: bytes) -> list[bytes]:
    """Return the PEM blocks of the type `label`. A truncated last block is included, so that parsing it fails."""
    return re.findall(rb"-----BEGIN %b-----.*?(?:-----END %b-----|\Z)" % (label, label), content, re.DOTALL)
