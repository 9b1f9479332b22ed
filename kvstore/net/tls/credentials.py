"""The certificate, key, CA bundle and revocation list of one port, reloaded when their files change.

New files take effect only if they are usable together, so a half-finished or mistaken rotation changes nothing.

A reload leaves established connections open, with two exceptions:

- A connection is closed if its certificate has been revoked.
- Whenever the revocation list gains an entry, all connections whose certificates have expired are closed. Such a
  certificate cannot be checked against the list, because revocation lists leave out expired certificates.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from kvcommon.pem import PEM_BYTES_MAX, find_layout_mistake

from kvstore.net.tls.certificate import Certificate, CertificateCheck, Serial, parse_certificates, parse_revoked
from kvstore.net.tls.config import CRL_BYTES_MAX, TlsConfig, TlsConfigError, read_tls_file
from kvstore.net.tls.expiry import WARNING_INTERVAL_S, ExpiringClients
from kvstore.system.threads import run_in_own_thread

logger = logging.getLogger(__name__)

T = TypeVar("T")

_RELOAD_INTERVAL_S: Final = 1.0
_DEFAULT_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
_TLS_1_3_SUITES: Final = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
_CIPHER_NAMES: Final = {
    f"TLS_{iana_exchange}_WITH_{iana_cipher}": openssl_exchange + openssl_cipher
    for iana_exchange, openssl_exchange in (("ECDHE_ECDSA", "ECDHE-ECDSA-"), ("ECDHE_RSA", "ECDHE-RSA-"), ("RSA", ""))
    for iana_cipher, openssl_cipher in (
        ("AES_128_GCM_SHA256", "AES128-GCM-SHA256"),
        ("AES_256_GCM_SHA384", "AES256-GCM-SHA384"),
        ("AES_128_CBC_SHA", "AES128-SHA"),
        ("AES_128_CBC_SHA256", "AES128-SHA256"),
        ("AES_256_CBC_SHA", "AES256-SHA"),
        ("CHACHA20_POLY1305", "CHACHA20-POLY1305"),
        ("CHACHA20_POLY1305_SHA256", "CHACHA20-POLY1305"),
    )
}
"""Maps each cipher suite name that etcd's `--cipher-suites` accepts to OpenSSL's name. RC4 and 3DES are left out."""


@dataclass(frozen=True, slots=True)
class LoadedFiles:
    """One usable version of the certificate, key and CA files, with the contexts for both ends of a connection.

    Attributes:
        content: The bytes of the certificate, key and CA file.
        intermediates: The CA certificates that follow `certificate` in its file.
        trust_problem: Why a client with the same CA file would reject `certificate`, or None.
    """

    content: tuple[bytes, ...]
    certificate: Certificate
    intermediates: list[Certificate]
    authorities: list[Certificate]
    trust_problem: str | None
    server_context: ssl.SSLContext
    client_context: ssl.SSLContext


class _Chain(NamedTuple):
    """The serial numbers in a connection's certificate chain, and the expiry of the other side's own certificate."""

    serials: set[Serial]
    expires: datetime


class TlsCredentials:
    """The current TLS state of one port.

    Args:
        check_own_names: Checks the names in this node's certificate. A failure normally causes only a warning, because
            the node may have other names too. But if the current certificate passes the check, a reload refuses a new
            certificate that fails it.
        clients: Receives the certificate of each accepted connection, in order to warn before it expires.

    Attributes:
        current: The files in use.
        reload_error: Why the files on disk are not in use, or None if they are.
        handshake_failures: Number of incoming connections that failed their handshake.

    Raises:
        TlsConfigError: If the files or settings are unusable.
    """

    def __init__(
        self,
        config: TlsConfig,
        *,
        check_own_names: CertificateCheck = lambda _certificate: None,
        clients: ExpiringClients | None = None,
    ) -> None:
        self.config = config
        self.clients = clients
        self._check_own_names = check_own_names
        self.current = _load(config, _read_files(config))
        self.reload_error: str | None = None
        self.handshake_failures = 0
        self._crl_content: bytes | None = None
        self._revoked: frozenset[Serial] = frozenset()
        # The certificate chain of each connection, so that `reload` can abort the connection after a revocation.
        self._connections: WeakKeyDictionary[asyncio.WriteTransport, _Chain] = WeakKeyDictionary()
        self._load_revocations()

    def disallowed_name_reason(self, certificate: Certificate) -> str | None:
        """Return why the allowed common names or host names exclude `certificate`, or None if they do not."""
        config = self.config
        if config.allowed_cns and certificate.common_name not in config.allowed_cns:
            return f"{certificate} does not have an allowed common name"
        if config.allowed_hostnames:
            return certificate.host_mismatch_reason(config.allowed_hostnames)
        return None

    def check_revocation(self, chain: Sequence[Certificate], connection: asyncio.WriteTransport) -> str | None:
        """Return an error message if `chain` has a revoked certificate, or None.

        `connection` is remembered, and is aborted if a certificate in `chain` is revoked later.
        """
        self._connections[connection] = _Chain({certificate.serial for certificate in chain}, chain[0].not_after)
        return self._check_not_revoked(chain)

    async def watch(self) -> None:
        """Reload changed files and warn about expiring certificates, until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            self.warn()
            loaded = self.current
            warned_at = loop.time()
            while self.current is loaded and loop.time() < warned_at + WARNING_INTERVAL_S:
                await asyncio.sleep(_RELOAD_INTERVAL_S)
                await self.reload()

    async def reload(self) -> None:
        """Adopt the files on disk if they have changed. If they are unusable, log why and keep the current files."""
        previously_revoked = self._revoked
        failure = None
        # Load the revocation list and the certificates separately, so that if one fails to load, the other is still
        # loaded.
        for load in (self._load_revocations, self._reload_certificates):
            try:
                await run_in_own_thread(load)  # the files may be on a mount that hangs
            except TlsConfigError as error:
                failure = str(error)

        if failure not in (None, self.reload_error):
            logger.error("cannot reload TLS files; keeping the previous ones", extra={"reason": failure})
        self.reload_error = failure

        if self._revoked is not previously_revoked:
            logger.info("reloaded the revocation list", extra={"file": self.config.crl_file})
            # After a new revocation, also abort the connections whose certificates have expired. Suppose that a client
            # connected with a certificate that has since expired and been renewed, and that the operator now revokes
            # the renewed certificate. The open connection still uses the old certificate. Revocation lists leave out
            # expired certificates, so checking only the list would leave that connection open.
            has_new_entries = bool(self._revoked - previously_revoked)
            for connection, chain in list(self._connections.items()):
                if chain.serials & self._revoked or (has_new_entries and chain.expires < datetime.now(UTC)):
                    connection.abort()

    def _load_revocations(self) -> None:
        path = self.config.crl_file
        if path is None:
            return
        content = _read(path, limit_bytes=CRL_BYTES_MAX)
        if content != self._crl_content:
            self._revoked = _parse(parse_revoked, content, f"{path} is not a certificate revocation list")
            self._crl_content = content

    def _reload_certificates(self) -> None:
        content = _read_files(self.config)
        if content == self.current.content:
            return
        loaded = _load(self.config, content)
        path = self.config.cert_file
        problem = self._check_replacement(loaded)
        if problem:
            raise TlsConfigError(f"{path}: {problem}; if this is intended, restart the node")
        # The checks above used `content`, but OpenSSL has read the files again by itself in `_load`. If the files
        # changed between the two reads, OpenSSL may have loaded contents that were not checked. So adopt the result
        # only if the files still equal `content`. Otherwise the next reload tries again.
        if _read_files(self.config) == content:
            self.current = loaded
            logger.info("reloaded TLS certificates", extra={"file": path, "expires": loaded.certificate.not_after})

    def _check_replacement(self, loaded: LoadedFiles) -> str | None:
        """Return why clients or other nodes would reject the new certificate in `loaded`, or None.

        A failed check is ignored if the current certificate fails the same check.
        """
        checks: list[Callable[[LoadedFiles], str | None]] = [
            lambda files: self._check_own_names(files.certificate),
            lambda files: self._check_not_revoked([files.certificate, *files.intermediates]),
            _check_intermediates,
        ]
        # On the peer port, the other nodes will check the new certificate against their allowlist of names. They use
        # the same allowlist as this node, so make that check here in advance. (`verify_own_certificate` is always set
        # for the peer port.)
        if self.config.verify_own_certificate:
            checks.append(lambda files: self.disallowed_name_reason(files.certificate))
        # Check that the CA file trusts the new certificate, but only if the CA file is unchanged. An operator may
        # change the file in order to remove the CA that signed this node's certificate. The check would then reject the
        # whole reload, and the node would keep trusting the removed CA.
        if loaded.authorities == self.current.authorities:
            checks.append(lambda files: files.trust_problem)

        for check in checks:
            problem = check(loaded)
            if problem and not check(self.current):
                return problem
        return None

    def _check_not_revoked(self, chain: Sequence[Certificate]) -> str | None:
        for certificate in chain:
            if certificate.serial in self._revoked:
                return f"{certificate} has been revoked"
        return None

    def warn(self) -> None:
        """Log a warning if this node's certificate has the wrong names, and for each certificate near its expiry."""
        config = self.config
        own_certificate = self.current.certificate
        problem = self._check_own_names(own_certificate)
        if problem:
            logger.warning("others may reject this certificate", extra={"file": config.cert_file, "reason": problem})
        now = datetime.now(UTC)
        for certificate in (own_certificate, *self.current.intermediates, *self.current.authorities):
            if certificate.overdue_at < now:
                path = config.trusted_ca_file if certificate in self.current.authorities else config.cert_file
                message = "certificate expires soon" if now < certificate.not_after else "certificate has expired"
                fields = {"file": path, "common_name": certificate.common_name, "expires": certificate.not_after}
                logger.warning("%s; renew it", message, extra=fields)


def describe_ssl_error(error: ssl.SSLError) -> str:
    """Name the cause of a failed handshake in a few words."""
    if isinstance(error, ssl.SSLCertVerificationError):
        cause = error.verify_message
        if "issuer" in cause or "self" in cause or "signature failure" in cause:
            return f"certificate is not signed by a trusted CA ({cause})"
        if "purpose" in cause:
            return "certificate has the wrong key usage: a client needs clientAuth, a peer serverAuth and clientAuth"
        return cause
    cause = (error.reason or str(error)).replace("_", " ").lower()
    if cause == "peer did not return a certificate":
        return "no client certificate was presented"
    _, is_alert, alert = cause.partition(" alert ")
    return f"the other side rejected the TLS handshake: {alert}" if is_alert else cause


def _read(path: Path, *, limit_bytes: int = PEM_BYTES_MAX) -> bytes:
    try:
        return read_tls_file(path, limit_bytes=limit_bytes)
    except OSError as error:
        raise TlsConfigError(f"cannot read {path}: {error.strerror}") from error


def _read_files(config: TlsConfig) -> tuple[bytes, ...]:
    """Return the contents of the certificate file, the key file and the CA file (empty if there is no CA file)."""
    paths = (config.cert_file, config.key_file, config.trusted_ca_file)
    return tuple(_read(path) if path else b"" for path in paths)


def _parse(parse: Callable[[bytes], T], content: bytes, problem: str) -> T:
    try:
        return parse(content)
    except ValueError as error:
        raise TlsConfigError(problem) from error


def _load(config: TlsConfig, content: tuple[bytes, ...]) -> LoadedFiles:
    """Validate the result of `_read_files` and build the SSL contexts, or raise `TlsConfigError`."""
    path = config.cert_file
    ca_path = config.trusted_ca_file
    cert_pem, _, ca_pem = content
    for file, pem in zip((path, config.key_file, ca_path), content, strict=True):
        if mistake := find_layout_mistake(pem):
            raise TlsConfigError(f"cannot use {file}: {mistake}")
    certificate, *intermediates = _parse(parse_certificates, cert_pem, f"{path} is not a PEM certificate")
    authorities = _parse(parse_certificates, ca_pem, f"{ca_path} is not a PEM certificate") if ca_path else []

    if certificate.not_after < datetime.now(UTC):
        raise TlsConfigError(f"{path} expired on {certificate.not_after}; renew it")
    if certificate.not_before > datetime.now(UTC):
        raise TlsConfigError(f"{path} is not valid before {certificate.not_before}; check the clock")
    if not certificate.allows_server_auth:
        raise TlsConfigError(f"{path} is a client certificate; a node needs one with serverAuth usage")

    server = _context(config, is_server=True)
    client = _context(config, is_server=False)
    trust_problem = None
    if config.verify_own_certificate:
        problem = _check_handshake(server, client)
        if problem:
            raise TlsConfigError(f"{path} does not work with {ca_path}: {problem}")
    # Check whether a client with the same CA file would accept this node's certificate. The test server requests no
    # client certificate, because this node's certificate need not be valid for client authentication.
    elif ca_path:
        server_without_client_auth = _context(replace(config, trusted_ca_file=None), is_server=True)
        trust_problem = _check_handshake(server_without_client_auth, client)
    return LoadedFiles(content, certificate, intermediates, authorities, trust_problem, server, client)


def _check_intermediates(files: LoadedFiles) -> str | None:
    for certificate in files.intermediates:
        if certificate.not_after < datetime.now(UTC):
            return f"the intermediate {certificate} expired on {certificate.not_after}"
    return None


def _context(config: TlsConfig, *, is_server: bool) -> ssl.SSLContext:
    """Build the SSL context for one end of a connection, or raise `TlsConfigError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = config.min_version
    context.maximum_version = config.max_version
    # Disable session resumption, which would skip the verification of a certificate that has since expired.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    # As in etcd, an intermediate CA can be trusted without its root CA.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN

    if is_server:
        context.num_tickets = 0
        # Prefer HTTP/2. A proxy may offer both protocols and then forward gRPC, which needs HTTP/2.
        context.set_alpn_protocols(["h2", "http/1.1"])
        if config.trusted_ca_file is not None:
            context.verify_mode = ssl.CERT_REQUIRED if config.require_certificate else ssl.CERT_OPTIONAL
    else:
        # OpenSSL verifies only the chain. The names in the peer's certificate are checked after the handshake.
        context.check_hostname = False
        context.set_alpn_protocols(["h2"])

    try:
        context.set_ciphers(_openssl_ciphers(config.cipher_suites))
        if config.trusted_ca_file is not None:
            context.load_verify_locations(config.trusted_ca_file)
    except OSError as error:
        raise TlsConfigError(f"cannot use the cipher suites or {config.trusted_ca_file}: {error}") from error

    try:
        context.load_cert_chain(config.cert_file, config.key_file, password=b"")  # never prompt for a passphrase
    except OSError as error:
        reason = getattr(error, "reason", None)
        if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise TlsConfigError(f"key mismatch: {config.key_file} is not the key of {config.cert_file}") from error
        _check_certificate_file(config.cert_file)  # OpenSSL does not say which of the two files it could not read
        cause = reason.replace("_", " ").lower() if reason else "expected an unencrypted PEM private key"
        raise TlsConfigError(f"cannot use {config.key_file}: {cause}") from error
    return context


def _check_certificate_file(path: Path) -> None:
    """Raise `TlsConfigError` if OpenSSL cannot read the certificates in `path`."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
    except OSError as error:
        raise TlsConfigError(
            f"cannot use {path}: expected PEM certificates, with BEGIN and END on lines of their own"
        ) from error


def _openssl_ciphers(suites: Sequence[str]) -> str:
    """Convert IANA names of cipher suites to an OpenSSL cipher string."""
    names = [suite for suite in suites if suite not in _TLS_1_3_SUITES]  # TLS 1.3 suites are always enabled
    unknown = [name for name in names if name not in _CIPHER_NAMES]
    if unknown:
        example = next(iter(_CIPHER_NAMES))
        raise TlsConfigError(f"unknown or insecure cipher suite {unknown[0]}; expected a name such as {example}")
    return ":".join(_CIPHER_NAMES[name] for name in names) or _DEFAULT_CIPHERS


def _check_handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> str | None:
    """Connect this node to itself in memory. Return why the handshake failed, or None if it succeeded."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    for end in (client_end, server_end) * 3:  # in the longest handshake, each end sends three times
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLError as error:
            return describe_ssl_error(error)
    return None
