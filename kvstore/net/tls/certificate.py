"""Parses X.509 certificates and revocation lists, and checks which hosts and nodes a certificate is valid for.

Verifying signatures and validity periods is left to OpenSSL.
"""

import base64
import ipaddress
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypeAlias

from kvstore.net.tls import der
from kvstore.net.tls.config import NODE_URI_PREFIX

EXPIRY_WARNING: Final = timedelta(days=30)

# The encodings of the object identifiers that this module looks for (RFC 5280).
_COMMON_NAME: Final = bytes.fromhex("550403")
_ALTERNATIVE_NAMES: Final = bytes.fromhex("551d11")
_EXTENDED_KEY_USAGE: Final = bytes.fromhex("551d25")
_SERVER_AUTH: Final = bytes.fromhex("2b06010505070301")
# The DER tags of a certificate's optional fields, and of the kinds of subject alternative name.
_VERSION_TAG: Final = 0xA0
_EXTENSIONS_TAG: Final = 0xA3
_DNS_TAG: Final = 0x82
_URI_TAG: Final = 0x86
_IP_TAG: Final = 0x87

Name: TypeAlias = tuple[tuple[bytes, str], ...]
"""The object identifier and the text of each attribute of an issuer's name."""

Serial: TypeAlias = tuple[Name, int]
"""An issuer's name and a serial number, which together identify a certificate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificate:
    """The fields of a certificate that decide what its holder may do.

    Attributes:
        common_name: The subject's CN, or empty if it has none. Of several CNs, the last in the encoding counts, as in
            etcd. That is `root` in the name that RFC 4514 writes as `CN=root,CN=Users,DC=corp`.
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
    def from_der(cls, encoded: bytes) -> "Certificate":
        """Parse a DER certificate, or raise `ValueError`."""
        fields = [field for field in _signed_fields(encoded) if field.tag != _VERSION_TAG]
        serial, _algorithm, issuer, validity, subject, _public_key, *optional_fields = fields
        not_before, not_after = validity.items()
        common_names = [value.text() for kind, value in _attributes(subject) if kind == _COMMON_NAME]

        extensions = _extensions(optional_fields)
        names = der.parse(extensions[_ALTERNATIVE_NAMES]).items() if _ALTERNATIVE_NAMES in extensions else []
        uris = [name.text() for name in names if name.tag == _URI_TAG]
        usages = der.parse(extensions[_EXTENDED_KEY_USAGE]).items() if _EXTENDED_KEY_USAGE in extensions else None
        return cls(
            serial=(_name(issuer), serial.integer()),
            common_name=common_names[-1] if common_names else "",
            dns_names=tuple(name.text().lower().rstrip(".") for name in names if name.tag == _DNS_TAG),
            ip_addresses=tuple(str(ipaddress.ip_address(name.content)) for name in names if name.tag == _IP_TAG),
            node_ids=tuple(uri.removeprefix(NODE_URI_PREFIX) for uri in uris if uri.startswith(NODE_URI_PREFIX)),
            allows_server_auth=usages is None or der.Value(der.OBJECT_IDENTIFIER, _SERVER_AUTH) in usages,
            not_before=not_before.time(),
            not_after=not_after.time(),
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
    return [Certificate.from_der(block) for block in blocks]


def parse_revoked(content: bytes) -> frozenset[Serial]:
    """Return the issuer and serial number of each revoked certificate.

    `content` is either one revocation list in DER format, or one or more lists in PEM format. As in etcd, the file is
    trusted like any other setting: its signature and its date of expiry are not checked.

    Raises:
        ValueError: If a list is malformed.
    """
    revoked: set[Serial] = set()
    for encoded in _pem_blocks(content, b"X509 CRL") or [content]:
        fields = [field for field in _signed_fields(encoded) if field.tag != der.INTEGER]  # without the version
        _algorithm, issuer, issued_at, *optional_fields = fields
        issued_at.time()  # tells a revocation list from a certificate, which has a sequence here
        name = _name(issuer)
        for entries in (field for field in optional_fields if field.tag == der.SEQUENCE):
            for entry in entries.items():
                serial, *_ = entry.items()
                revoked.add((name, serial.integer()))
    return frozenset(revoked)


def _signed_fields(encoded: bytes) -> list[der.Value]:
    """Return the fields of a certificate or a revocation list, without its signature."""
    signed, _algorithm, signature = der.parse(encoded).items()
    signature.expect(der.BIT_STRING)
    return signed.items()


def _attributes(name: der.Value) -> list[tuple[bytes, der.Value]]:
    """Return the object identifier and the value of each attribute of a subject or an issuer."""
    pairs = [attribute.items() for part in name.items() for attribute in part.items(der.SET)]
    return [(kind.expect(der.OBJECT_IDENTIFIER), value) for kind, value in pairs]


def _name(issuer: der.Value) -> Name:
    # Compare the texts, because a CA may encode its name with other string types in its revocation list.
    return tuple((kind, value.text("backslashreplace")) for kind, value in _attributes(issuer))


def _extensions(optional_fields: list[der.Value]) -> dict[bytes, bytes]:
    """Return the encoded value of each extension of a certificate, by its object identifier."""
    extensions = {}
    for field in optional_fields:
        for extension in der.parse(field.content).items() if field.tag == _EXTENSIONS_TAG else ():
            kind, *_critical, value = extension.items()
            if kind.content in extensions:
                raise ValueError("an extension occurs twice")
            extensions[kind.content] = value.expect(der.OCTET_STRING)
    return extensions


def _pem_blocks(content: bytes, label: bytes) -> list[bytes]:
    """Return the decoded PEM blocks of the type `label`. Raise `ValueError` if a block is damaged or cut off."""
    blocks = re.findall(rb"-----BEGIN %b-----(.*?)(-----END %b-----|\Z)" % (label, label), content, re.DOTALL)
    if not all(end for _, end in blocks):
        raise ValueError("the last PEM block is cut off")
    return [base64.b64decode(body) for body, _ in blocks]
