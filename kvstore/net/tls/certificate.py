"""Parses X.509 certificates and revocation lists, and checks which hosts and nodes a certificate is valid for.

Verifying signatures and validity periods is left to OpenSSL.

The parser is `asn1crypto`, because `cryptography` refuses a whole certificate for a flaw that OpenSSL and etcd tolerate
and that real CAs produce, such as an `&` in a PrintableString. It is imported on first use, because a node without TLS
does not need it.
"""

import base64
import ipaddress
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, TypeAlias

from kvcommon.addresses import split_address

from kvstore.net.tls.config import NODE_URI_PREFIX

EXPIRY_WARNING: Final = timedelta(days=30)

_COMMON_NAME: Final = "2.5.4.3"

Name: TypeAlias = tuple[tuple[str, str], ...]
"""The type, as a dotted object identifier, and the text of each attribute of an issuer's name."""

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
        from asn1crypto import x509  # noqa: PLC0415

        with _parsing():
            parsed = x509.Certificate.load(encoded, strict=True)
            # Only the extensions that are needed are parsed, so that a flaw in another one does no harm.
            all_extensions = parsed["tbs_certificate"]["extensions"]
            extensions = {extension["extn_id"].native: extension for extension in all_extensions}
            if len(extensions) < len(all_extensions):
                raise ValueError("an extension occurs twice")

            def extension_value(name: str) -> Any:
                return extensions[name]["extn_value"].parsed if name in extensions else None

            def alternative_names(kind: str) -> list[bytes]:
                return [name.chosen.contents for name in extension_value("subject_alt_name") or () if name.name == kind]

            common_names = [_text(value) for kind, value in _attributes(parsed.subject) if kind == _COMMON_NAME]
            uris = [uri.decode() for uri in alternative_names("uniform_resource_identifier")]
            usages = extension_value("extended_key_usage")
            return cls(
                serial=(_issuer_name(parsed.issuer), parsed.serial_number),
                common_name=common_names[-1] if common_names else "",
                dns_names=tuple(name.decode().lower().rstrip(".") for name in alternative_names("dns_name")),
                ip_addresses=tuple(str(ipaddress.ip_address(address)) for address in alternative_names("ip_address")),
                node_ids=tuple(uri.removeprefix(NODE_URI_PREFIX) for uri in uris if uri.startswith(NODE_URI_PREFIX)),
                allows_server_auth=usages is None or "server_auth" in usages.native,
                not_before=parsed.not_valid_before,
                not_after=parsed.not_valid_after,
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
        hosts = [split_address(address)[0] for address in addresses]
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
    from asn1crypto import crl  # noqa: PLC0415

    revoked: set[Serial] = set()
    for encoded in _pem_blocks(content, b"X509 CRL") or [content]:
        with _parsing():
            parsed = crl.CertificateList.load(encoded, strict=True)
            issuer = _issuer_name(parsed.issuer)
            entries = parsed["tbs_cert_list"]["revoked_certificates"]
            revoked.update((issuer, entry["user_certificate"].native) for entry in entries)
    return frozenset(revoked)


@contextmanager
def _parsing() -> Iterator[None]:
    """Turn the other errors that `asn1crypto` raises for malformed input into `ValueError`."""
    try:
        yield
    except (TypeError, LookupError, AttributeError, OverflowError) as error:
        raise ValueError(str(error)) from error


def _attributes(name: Any) -> Iterator[tuple[str, bytes]]:
    """Yield the type and the encoded value of each attribute of a name, in the order of their encoding."""
    from asn1crypto import core  # noqa: PLC0415

    # `pair["value"]` would insist on the string type that the standard prescribes for the attribute, which OpenSSL does
    # not use for some, such as `telephoneNumber`.
    for pair in (pair for part in name.chosen for pair in part):
        kind = core.ObjectIdentifier.load(pair.contents)
        yield kind.dotted, pair.contents[len(kind.dump()) :]


def _text(value: bytes) -> str:
    """Decode a string of any ASN.1 type, or raise `ValueError`."""
    from asn1crypto import core  # noqa: PLC0415

    string = core.load(value)
    if not isinstance(string, core.AbstractString):
        raise ValueError("a common name is not a string")
    return str(string.native)


def _issuer_name(name: Any) -> Name:
    """Return a name in a form that is equal in a CA's certificates and in its revocation lists."""

    # Prefer the text, because a CA may encode its name with other string types in its revocation list.
    def comparable(value: bytes) -> str:
        with suppress(ValueError):
            return _text(value)
        return value.hex()

    return tuple((kind, comparable(value)) for kind, value in _attributes(name))


def _pem_blocks(content: bytes, label: bytes) -> list[bytes]:
    """Return the decoded PEM blocks of the type `label`. Raise `ValueError` if a block is damaged or cut off."""
    blocks = re.findall(rb"-----BEGIN %b-----(.*?)(-----END %b-----|\Z)" % (label, label), content, re.DOTALL)
    if not all(end for _, end in blocks):
        raise ValueError("the last PEM block is cut off")
    return [base64.b64decode(body) for body, _ in blocks]
