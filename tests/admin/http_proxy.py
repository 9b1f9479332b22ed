"""An HTTP proxy that delays or breaks requests to object storage."""

import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

FAULTS = ("503", "500", "429", "reset", "hang", "lost answer", "truncated body", "stalled body")
# The status and code of each fault that is an error of S3.
_ERRORS = {
    "503": (503, "ServiceUnavailable"),
    "500": (500, "InternalError"),
    "429": (429, "TooManyRequests"),
    "404": (404, "NoSuchUpload"),
    "403": (403, "AccessDenied"),
    "expired": (400, "ExpiredToken"),
    "bad digest": (400, "BadDigest"),
    "501": (501, "NotImplemented"),
}
# The status and body of each answer that comes from a gateway.
_PAGES = {
    "web page": (200, b"<html><body>Please sign in</body></html>"),
    "bare 404": (404, b""),
    "404 page": (404, b"<html><body>No such route</body></html>"),
}


class Proxy(ThreadingHTTPServer):
    """`fault` gets a request's method and path. It may wait, and returns the name of a fault or None."""

    request_queue_size = 128

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.upstream = upstream.removeprefix("http://")
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.fault: Callable[[str, str], str | None] = lambda _method, _path: None
        self.refuses_conditions = False  # as Backblaze B2 does
        self.closed = Event()
        self.range_starts: list[int] = []  # the first byte of each request that has a Range header


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, *_arguments: object) -> None:
        pass

    def handle_expect_100(self) -> bool:
        return True  # answered later, so that an upload can hang before its body

    def _serve(self) -> None:
        if byte_range := self.headers.get("Range"):
            self.server.range_starts.append(int(byte_range.removeprefix("bytes=").partition("-")[0]))
        fault = self.server.fault(self.command, self.path)
        if self.server.refuses_conditions and "If-None-Match" in self.headers:
            fault = "501"
        if fault == "hang":
            self._hang()
            return
        if self.headers.get("Expect"):
            super().handle_expect_100()
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if fault == "reset":
            self._reset()
        elif fault in _PAGES:
            status, page = _PAGES[fault]
            self._respond(status, [("Content-Length", str(len(page)))], page)
        elif fault in _ERRORS:
            status, code = _ERRORS[fault]
            error = f"<Error><Code>{code}</Code><Message>try later</Message></Error>".encode()
            self._respond(status, [("Content-Length", str(len(error)))], error)
        else:
            self._forward(body, fault)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve  # noqa: N815

    def _forward(self, body: bytes, fault: str | None) -> None:
        with closing(HTTPConnection(self.server.upstream)) as connection:
            connection.request(self.command, self.path, body, {n: v for n, v in self.headers.items() if n != "Expect"})
            response = connection.getresponse()
            content = response.read()
        headers = [(name, value) for name, value in response.getheaders() if name != "Transfer-Encoding"]
        if response.chunked:
            headers.append(("Content-Length", str(len(content))))
        if fault is None:
            self._respond(response.status, headers, content)
            return
        if fault != "lost answer" and content:
            self._respond(response.status, headers, content[: len(content) // 2])
        if fault == "stalled body":
            self._hang()
        self.close_connection = True

    def _respond(self, status: int, headers: list[tuple[str, str]], content: bytes) -> None:
        self.send_response_only(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    def _hang(self) -> None:
        self.server.closed.wait()
        self.close_connection = True

    def _reset(self) -> None:
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.rfile.close()
        self.connection.close()
        self.close_connection = True


@contextmanager
def running_proxy(upstream: str) -> Iterator[Proxy]:
    with Proxy(upstream) as proxy:
        thread = Thread(target=proxy.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.closed.set()
            proxy.shutdown()
            thread.join()
