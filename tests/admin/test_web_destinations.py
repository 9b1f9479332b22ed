"""A web server is no destination for a backup, because its status 200 does not show that it has stored anything."""

from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from tests.cli.test_admin import admin

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


class Page(BaseHTTPRequestHandler):
    """Answers every upload with 200, and stores nothing."""

    def do_POST(self) -> None:
        while self.rfile.readline() not in (b"0\r\n", b""):  # the last chunk
            pass
        self.send_response(200)
        self.end_headers()


@pytest.mark.parametrize("scheme", ["http", "https", "simplecache::http"])
@pytest.mark.parametrize("command", ["backup", "archive"])
def test_web_server_is_refused(kv_cluster, monkeypatch, command, scheme):
    monkeypatch.setattr("kvstore.admin.object_store.PATIENCE_S", 0)
    with HTTPServer(("127.0.0.1", 0), Page) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        result = admin(command, kv_cluster.endpoint(1), f"{scheme}://me:hunter2@127.0.0.1:{server.server_port}/a/b")
        server.shutdown()
    assert result.exit_code == 2, result.output
    assert "hunter2" not in result.output
