"""One TLS connection: moves bytes between a socket, an `ssl.SSLObject` and an asyncio protocol.

asyncio's own TLS transport is not used because it closes a failed handshake without sending the alert, which is the
other side's only way to learn the cause.
"""

import asyncio
import contextlib
import logging
import ssl
from typing import Any, Final, cast

from kvstore.net.http2.frames import GOAWAY, ErrorCode, frame
from kvstore.net.tls.certificate import Certificate, CertificateCheck, parse_certificates
from kvstore.net.tls.credentials import TlsCredentials, describe_ssl_error

logger = logging.getLogger(__name__)

# The first bytes of a connection show whether the other side speaks TLS or plaintext HTTP/2.
_HANDSHAKE_RECORD: Final = b"\x16"
_ALERT_RECORD: Final = b"\x15"
_HTTP2_PREFACE_START: Final = b"PRI"
_RECORD_BYTES_MAX: Final = 16384
_WRITE_BYTES_MAX: Final = 256 << 10  # a `MemoryBIO` never shrinks, so large writes are encrypted in parts
_LINGER_S: Final = 1.0


class TlsError(ConnectionError):
    """A TLS connection failed. The message states the cause in one line."""


def warn_if_tls_on_plaintext_port(first_bytes: bytes, transport: asyncio.BaseTransport) -> None:
    """Log the mistake if the first bytes on a plaintext connection begin a TLS handshake."""
    if first_bytes.startswith(_HANDSHAKE_RECORD):
        host, *_ = transport.get_extra_info("peername") or ("unknown",)
        logger.warning("received a TLS handshake on a plaintext port", extra={"remote": host})


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """A TLS layer, which acts as the asyncio protocol of a socket and as the transport of the application.

    Call `handshake`, and then `start`.

    If the other side has presented a certificate, `get_extra_info` also accepts these names:

    - `certificate`: the `Certificate`.
    - `common_name`: its common name, but only if this port treats common names as user names.
    - `has_server_certificate`: whether it is also valid for server authentication and contains a host or node id.
    """

    _socket: asyncio.Transport
    _ssl: ssl.SSLObject

    def __init__(self, credentials: TlsCredentials) -> None:
        self._credentials = credentials
        # Encrypted bytes on their way from the socket to OpenSSL, and from OpenSSL to the socket.
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # The application's protocol. It is None before `start`, and after the connection is lost.
        self._protocol: asyncio.Protocol | None = None
        self._info: dict[str, object] = {}
        self._first_bytes = b""
        self._is_half_closed = False
        self._has_input = asyncio.Event()
        self._error: TlsError | None = None

    async def wait_for_client(self) -> None:
        """Wait until the client of an accepted connection begins its handshake. Raises the errors of `handshake`."""
        await self._wait_for_records(is_server=True)

    async def handshake(self, check: CertificateCheck, *, server_name: str | None = None) -> None:
        """Perform the handshake. If this fails or is cancelled, the caller must close the connection.

        Args:
            check: Given the other side's verified, unrevoked certificate, returns a reason to reject it, or None.
            server_name: The host that was dialed, or None for an accepted connection.

        Raises:
            TlsError: If the handshake fails or the certificate is rejected.
            ConnectionResetError: If the other side disconnects without giving a reason.
        """
        is_server = server_name is None
        if is_server:
            await self._wait_for_records(is_server=True)  # allocate no TLS state until the client sends something

        loaded = self._credentials.current  # replaced whenever the certificate files are reloaded
        context = loaded.server_context if is_server else loaded.client_context
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, is_server, server_name)
        while not self._continue_handshake():
            await self._wait_for_records(is_server=is_server)

        problem = self._check_certificate(check)
        if problem is not None:
            if is_server:  # `ssl` cannot send a TLS alert after the handshake, so give the reason in HTTP instead.
                is_http2 = self._ssl.selected_alpn_protocol() == "h2"
                self.write(_encode_refusal(problem, is_http2=is_http2))
            raise TlsError(problem)

    def start(self, protocol: asyncio.Protocol) -> None:
        """Connect the application's protocol. Call this right after `handshake`, without yielding to the loop."""
        self._protocol = protocol
        if not self.is_closing():
            self._socket.resume_reading()
        protocol.connection_made(self)
        self.data_received(b"")  # deliver any data that arrived together with the end of the handshake

    async def linger(self) -> None:
        """Give the other side time to read why its handshake failed.

        Closing the socket now could send a TCP reset, which would discard the explanation.
        """
        with contextlib.suppress(OSError):
            async with asyncio.timeout(_LINGER_S):
                self._check_open()
                self._socket.write_eof()
                while self._incoming.pending < _RECORD_BYTES_MAX:
                    await self._wait_for_input()

    def _continue_handshake(self) -> bool:
        """Process the received records, and return whether the handshake is complete."""
        self._check_open()
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise TlsError(describe_ssl_error(error)) from error
        finally:
            self._send_records()
        return True

    def _check_certificate(self, check: CertificateCheck) -> str | None:
        """Record the other side's certificate. Return the reason to reject it, or None to accept it."""
        der = self._ssl.getpeercert(binary_form=True)
        if der is None:
            return None  # no certificate: OpenSSL permits that only for a client, and only if certificates are optional
        config = self._credentials.config
        try:
            certificate = Certificate.from_der(der)
            chain = [certificate]
            if config.crl_file is not None:
                # `SSLObject.get_verified_chain` is public only from Python 3.13.
                verified_chain = cast("Any", self._ssl)._sslobj.get_verified_chain() or ()  # noqa: SLF001
                for issuer in verified_chain[1:]:
                    chain += parse_certificates(issuer.public_bytes().encode())
        except ValueError as error:
            return f"malformed certificate: {error}"

        self._info = {"certificate": certificate, "has_server_certificate": certificate.is_server_certificate}
        if config.identifies_users and certificate.common_name:
            self._info["common_name"] = certificate.common_name
        # `check_revocation` also arranges to abort this connection if one of the certificates is revoked later.
        return self._credentials.check_revocation(chain, self) or check(certificate)

    async def _wait_for_records(self, *, is_server: bool) -> None:
        """Wait for handshake input, and raise `TlsError` if the other side speaks plaintext.

        On the server's side, first send the client a plaintext reply that explains the refusal.
        """
        while not self._incoming.pending:
            await self._wait_for_input()
        if self._first_bytes.startswith((_HANDSHAKE_RECORD, _ALERT_RECORD)):
            return
        if not is_server:
            raise TlsError("the other side answered in plaintext; its port does not use TLS")
        problem = "plaintext was sent to a port that requires TLS"
        if not self.is_closing():
            is_http2 = self._first_bytes == _HTTP2_PREFACE_START
            self._socket.write(_encode_refusal(problem, is_http2=is_http2))
        raise TlsError(problem)

    async def _wait_for_input(self) -> None:
        self._check_open()
        self._has_input.clear()
        self._socket.resume_reading()
        await self._has_input.wait()

    def _check_open(self) -> None:
        if self.is_closing():
            raise ConnectionResetError("the connection was closed during the TLS handshake")

    def _send_records(self) -> None:
        """Write the TLS records that OpenSSL has produced to the socket."""
        records = self._outgoing.read()
        if records and not (self._is_half_closed or self._socket.is_closing()):
            self._socket.write(records)

    def _fail(self, error: ssl.SSLError) -> None:
        """Abort the connection, and keep the first error for `connection_lost` to report."""
        self._error = self._error or TlsError(describe_ssl_error(error))
        self._socket.abort()

    # The asyncio protocol methods, which the socket's transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Remember the socket's transport."""
        self._socket = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Decrypt all complete records, and deliver them in one piece so that they can be handled as a batch."""
        self._incoming.write(data)
        if self._protocol is None:
            self._first_bytes = self._first_bytes or data[: len(_HTTP2_PREFACE_START)]
            self._socket.pause_reading()  # until the handshake asks for more
            self._has_input.set()
            return

        parts = []
        has_ended = False
        try:
            while self._incoming.pending and not has_ended:
                part = self._ssl.read(_RECORD_BYTES_MAX)
                parts.append(part)
                has_ended = not part
        except ssl.SSLWantReadError:
            self._send_records()  # the record was incomplete, or was a TLS message that may need an answer
        except ssl.SSLError as error:
            self._fail(error)
            return

        plaintext = b"".join(parts)
        if plaintext:
            self._protocol.data_received(plaintext)
        if has_ended:
            self.close()

    def pause_writing(self) -> None:
        """Pass backpressure on to the application."""
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Tell the application that the socket's buffer has drained."""
        if self._protocol is not None:
            self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        """Tell the application, or wake a pending `handshake` so that it fails."""
        self._has_input.set()
        protocol, self._protocol = self._protocol, None  # break the reference cycle to free OpenSSL's buffers now
        if protocol is not None:
            protocol.connection_lost(self._error or error)

    # The asyncio transport methods, which the application calls

    def write(self, data: "bytes | bytearray | memoryview[Any]") -> None:
        """Encrypt `data` and write it to the socket."""
        view = memoryview(data)
        try:
            for offset in range(0, len(view), _WRITE_BYTES_MAX):
                part = view[offset : offset + _WRITE_BYTES_MAX]
                written = self._ssl.write(part)
                while written < len(part):
                    part = part[written:]
                    written = self._ssl.write(part)
                self._send_records()
        except ssl.SSLError as error:
            self._fail(error)

    def can_write_eof(self) -> bool:
        """Return True: `write_eof` is supported."""
        return True

    def write_eof(self) -> None:
        """Close the sending side of the socket, without sending TLS's close_notify.

        The purpose of close_notify is to prove that the data was not cut off. HTTP does not need it, because its own
        framing shows where the data ends.
        """
        self._is_half_closed = True
        self._socket.write_eof()

    def close(self) -> None:
        """Send TLS's close_notify, and close the socket once its buffer is written."""
        # `unwrap` sends this side's close_notify, and then raises because the other side's close_notify has not arrived
        # yet.
        with contextlib.suppress(ssl.SSLError):
            self._ssl.unwrap()
        self._send_records()
        self._socket.close()

    def abort(self) -> None:
        """Close the socket at once."""
        self._socket.abort()

    def is_closing(self) -> bool:
        """Return whether the socket is closing or closed."""
        return self._socket.is_closing()

    def pause_reading(self) -> None:
        """Stop reading from the socket."""
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Read from the socket again."""
        self._socket.resume_reading()

    def get_write_buffer_size(self) -> int:
        """Return the number of encrypted bytes that wait for the socket."""
        return self._socket.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return information about the other side's certificate or about the socket."""
        return self._info[name] if name in self._info else self._socket.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the application's protocol."""
        assert self._protocol is not None, "the connection is not established"
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the application's protocol."""
        self._protocol = cast("asyncio.Protocol", protocol)


def _encode_refusal(reason: str, *, is_http2: bool) -> bytes:
    """Return a reply that gives the reason for refusing a connection.

    For HTTP/2 this is a GOAWAY frame. A server normally starts with a SETTINGS frame, but this reply has none, so that
    gRPC clients count the connection attempt as failed and back off before they retry.
    """
    text = reason.encode()[:1000]
    if is_http2:
        last_stream_id = bytes(4)  # zero: no request was processed
        payload = last_stream_id + ErrorCode.INADEQUATE_SECURITY.to_bytes(4, "big") + text
        return frame(GOAWAY, flags=0, stream_id=0, payload=payload)
    head = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n"
    return b"%bContent-Length: %d\r\n\r\n%b\n" % (head, len(text) + 1, text)
