"""A client's certificates and password, and explanations of TLS failures.

Certificates can be rotated while a client runs. Before the connection pool connects, it calls `read_files` on a
separate thread, and passes the result to `reload_if_changed`.

A password that comes from a file can be rotated too. After a failed login, the pool calls `read_password_again`.
"""

import logging
import os
import ssl
import stat
from typing import IO, Any, Final, NoReturn, TypeAlias, cast

from kvcommon.key_text import KEY_TEXT_PROBLEM, has_key_text, is_surely_path
from kvcommon.limits import read_limited
from kvcommon.pem import PEM_BYTES_MAX, find_pem_mistake
from kvcommon.shell import quote

logger = logging.getLogger(__name__)

File: TypeAlias = str | os.PathLike[str] | None

PASSWORD_FILE_BYTES_MAX: Final = 1 << 20

_UNKNOWN_ISSUER_CODES: Final = (2, 7, 18, 19, 20, 21)  # OpenSSL's X509_V_ERR_* numbers
_NOT_TLS: Final = "the server does not use TLS; use an http:// endpoint without certificates"
_CAUSES: Final = {  # each key is a suffix of OpenSSL's name for an error
    "WRONG_VERSION_NUMBER": _NOT_TLS,
    "RECORD_LAYER_FAILURE": _NOT_TLS,
    "PACKET_LENGTH_TOO_LONG": _NOT_TLS,
    "ALERT_CERTIFICATE_REQUIRED": "the server requires a client certificate from a CA that it trusts",
    "ALERT_BAD_CERTIFICATE": "the client certificate is missing, or the server rejected it",
    "ALERT_CERTIFICATE_EXPIRED": "the client certificate has expired",
    "ALERT_CERTIFICATE_REVOKED": "the client certificate has been revoked",
    "ALERT_UNSUPPORTED_CERTIFICATE": "the client certificate is not valid for client authentication",
    "ALERT_UNKNOWN_CA": "the server does not trust the CA of the client certificate",
    "ALERT_DECRYPT_ERROR": "the server does not trust the CA of the client certificate",
    "KEY_VALUES_MISMATCH": "the private key does not match the certificate",
    "KEY_TYPE_MISMATCH": "the private key does not match the certificate",
    "NO_CERTIFICATE_ASSIGNED": "the private key does not match the certificate",
}


def _absolute_path(path: File) -> str | None:
    """Expand a leading `~`, and make the path absolute, because daemons change their working directory.

    Symlinks are not resolved, because certificate rotation may replace them.
    """
    return os.path.abspath(os.path.expanduser(path)) if path else None


class _FilePassword(str):
    """A password that also records the path of the file it was read from."""

    __slots__ = ("path",)
    path: str | None


def decode_password(content: bytes) -> str:
    """Return the first line of a password file or of standard input, without a byte order mark.

    Raises:
        ValueError: If the line is not UTF-8 text. The message names the cause, and never quotes the password.
    """
    line = content.splitlines()[0] if content else b""
    if b"\0" in line:
        raise ValueError("the password contains a zero byte, as text in UTF-16 does; save it as UTF-8")
    try:
        return line.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("the password is not valid UTF-8; save it as UTF-8") from None


def read_password_line(file: IO[bytes]) -> str:
    """Return the password on the next line of `file`, or raise ValueError. A pipe may stay open after that line."""
    line = file.readline(PASSWORD_FILE_BYTES_MAX + 1)
    if len(line) > PASSWORD_FILE_BYTES_MAX:
        raise ValueError(f"the password is longer than the limit of {PASSWORD_FILE_BYTES_MAX:,} bytes")
    return decode_password(line)


def read_password(path: str) -> str:
    """Return the first line of a file, or raise ValueError if it cannot be read.

    The returned string records the file's path. If it is passed to a client as the password, the client reads the file
    again when a login fails.
    """
    path = os.path.expanduser(path)
    try:
        with open(path, "rb") as file:
            content = read_limited(file, limit_bytes=PASSWORD_FILE_BYTES_MAX, subject="it")
        password = _FilePassword(decode_password(content))
    except OSError as error:
        shown = (
            quote(path)
            if is_surely_path(path)
            else "the password file (its path is not shown, as it may be the password)"
        )
        raise ValueError(f"cannot read {shown}: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"cannot use the password file {quote(path)}: {error}") from None
    password.path = os.path.abspath(path) if os.path.isfile(path) else None  # a pipe cannot be read again
    return password


def _read_pem_file(path: str, subject: str) -> bytes:
    """Return the contents of a certificate or key file, or raise ValueError. Errors call the file `subject`."""
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):  # OpenSSL opens the file again, and so does each new connection
            raise ValueError(f"it must be a regular file of at most {PEM_BYTES_MAX:,} bytes")
        with open(path, "rb") as file:
            return read_limited(file, limit_bytes=PEM_BYTES_MAX, subject="it")
    except (OSError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise ValueError(f"cannot use {subject} {quote(path)}: {cause}") from None


class Credentials:
    """The security arguments of `Client`. See `Client` for their meaning.

    Raises:
        ValueError: If `key` is given without `cert`, only one of `user` and `password` is given, or a file cannot be
            used.
    """

    def __init__(
        self,
        *,
        ca_cert: File = None,
        cert: File = None,
        key: File = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        for name, path in {"the CA certificate": ca_cert, "the certificate": cert, "the private key": key}.items():
            if has_key_text(path):
                raise ValueError(f"the path of {name} {KEY_TEXT_PROBLEM}")
        if key and not cert:
            raise ValueError("a private key was given without its certificate")
        if key and not is_surely_path(os.path.expanduser(key)):
            raise ValueError("the private key's file does not exist; its path is not shown, as it may be a secret")
        if user and password is None:
            # The command-line tools accept NAME:PASSWORD, so `user` may contain a password. Keep it out of the message.
            name, _, _ = user.partition(":")
            raise ValueError(f"the user {name!r} was given without a password; pass that as a separate argument")
        if password and not user:
            raise ValueError("a password was given without a user")

        self.ca_cert = _absolute_path(ca_cert)
        self.cert = _absolute_path(cert)
        self.key = _absolute_path(key)
        self.has_blank_ca_cert = ca_cert == ""
        self.has_blank_cert = cert == ""
        self.user = user
        self.password = password
        self.password_file = password.path if isinstance(password, _FilePassword) else None
        self.has_logged_in = False
        self._context: ssl.SSLContext | None = None
        self._contents = self.read_files()  # kept to detect that a file has changed
        if ca_cert or cert:
            self._context = self._load()

    def tls_context(self) -> ssl.SSLContext:
        """Return the context for a new connection."""
        if self._context is None:
            self._context = self._load()
        return self._context

    def read_files(self) -> dict[str, bytes] | str:
        """Return the contents of the certificate and key files by their paths, or the reason why a file is unreadable.

        This call blocks for as long as the file system hangs.
        """
        files = {"the CA certificate": self.ca_cert, "the certificate": self.cert, "the private key": self.key}
        try:
            return {path: _read_pem_file(path, subject) for subject, path in files.items() if path}
        except ValueError as error:
            return str(error)

    def read_password_again(self) -> str | None:
        """Return the password in `password_file`, or None if no file is set or the file is unusable.

        This call blocks for as long as the file system hangs.
        """
        try:
            return read_password(self.password_file) if self.password_file else None
        except ValueError:
            return None

    def reload_if_changed(self, contents: dict[str, bytes] | str) -> None:
        """Reload the certificates if `contents`, a result of `read_files`, has changed.

        If the new files are invalid, the previous certificates stay in use.

        Call this method on the event loop's thread, because a fork waits until that thread is idle. If another thread
        loaded the certificates, the process could fork while that thread held a lock inside OpenSSL, and the lock would
        never be released in the child.
        """
        previous = self._contents
        self._contents = contents
        if contents != previous:
            try:
                self._context = self._load()
            except ValueError as error:
                logger.warning("keeping the previous TLS certificates: %s", error)

    def _load(self) -> ssl.SSLContext:
        """Build a TLS context from the files. Raise ValueError if a file cannot be used."""
        contents = self._contents
        if isinstance(contents, str):
            raise ValueError(contents)  # the string says why a file is unreadable
        context = self._create_context()
        # In a client certificate, the common name is the name of a user. If the common name were accepted as a host
        # name, a user's certificate could pass for a server's certificate.
        context.hostname_checks_common_name = False
        context.set_alpn_protocols(["h2"])

        try:
            if self.ca_cert:
                context.load_verify_locations(self.ca_cert)
            else:
                context.load_default_certs()
        except OSError as error:
            mistake = find_pem_mistake(contents[self.ca_cert], b"CERTIFICATE") if self.ca_cert else None
            subject = f"the CA certificate {quote(self.ca_cert)}" if self.ca_cert else "this machine's CA certificates"
            raise ValueError(f"cannot use {subject}: {mistake or _explain_file_error(error)}") from None
        if self.cert:
            try:
                context.load_cert_chain(self.cert, self.key, password=self._reject_encrypted_key)
            except OSError as error:
                raise ValueError(self._explain_bad_pair(self.cert, contents, error)) from None
        return context

    def _explain_bad_pair(self, cert: str, contents: dict[str, bytes], error: OSError) -> str:
        """Say which of the certificate and its key is unusable, because OpenSSL reports the same error for both."""
        key = self.key or cert
        if mistake := find_pem_mistake(contents[cert], b"CERTIFICATE"):
            return f"cannot use the certificate {quote(cert)}: {mistake}"
        try:
            self._create_context().load_verify_locations(cert)
        except OSError as certificate_error:
            return f"cannot use the certificate {quote(cert)}: {_explain_file_error(certificate_error)}"
        cause = find_pem_mistake(contents[key], b"PRIVATE KEY") or _explain_file_error(error)
        if self.key:
            return f"cannot use the private key {quote(key)} for the certificate {quote(cert)}: {cause}"
        return f"cannot use {quote(cert)} as the private key, and no other key was given: {cause}"

    def _create_context(self) -> ssl.SSLContext:
        """Create a context that verifies the chain and the host name, and requires TLS 1.2 or later.

        As in etcd, it is enough to trust an intermediate CA, without its root CA.
        """
        if not self.ca_cert:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            return context
        # The context must trust `ca_cert` and nothing else. But the packages pip-system-certs and truststore replace
        # `ssl.SSLContext` with a subclass that also trusts the machine's CAs, so find the standard class and use that.
        #
        # Once one of these packages has replaced the class, assigning to `context.verify_flags` recurses infinitely in
        # the standard class's property setter. So call the setter of the standard class's base class instead.
        standard: Any = next(base for base in ssl.SSLContext.__mro__ if base.__module__ == "ssl")
        context = cast("ssl.SSLContext", standard(ssl.PROTOCOL_TLS_CLIENT))
        standard.__base__.verify_flags.__set__(context, context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN)
        return context

    def _reject_encrypted_key(self) -> NoReturn:
        """Raise ValueError when OpenSSL asks for the key's passphrase, so that it does not prompt on the terminal."""
        raise ValueError(
            f"the private key {quote(self.key or self.cert or '')} is encrypted; decrypt it with `openssl pkey`"
        )


def _explain_file_error(error: OSError) -> str | None:
    return explain_tls_error(error) if isinstance(error, ssl.SSLError) else error.strerror


def explain_tls_error(error: ssl.SSLError) -> str:
    """Return the cause of an OpenSSL error in one line."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _UNKNOWN_ISSUER_CODES:
            return f"the server's certificate is not signed by a trusted CA ({error.verify_message}); pass its CA file"
        return f"the server's certificate is invalid: {error.verify_message}"

    reason = getattr(error, "reason", None) or ""
    for name, cause in _CAUSES.items():
        if reason.endswith(name):
            return cause
    if "PEM lib" in str(error):
        return "invalid PEM data"
    return reason.lower().replace("_", " ") or str(error)
