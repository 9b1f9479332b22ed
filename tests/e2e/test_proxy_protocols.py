"""gRPC and JSON behind a real HAProxy that offers the node both HTTP/2 and HTTP/1.1."""

import asyncio
import json
import socket
import subprocess
import urllib.request
from contextlib import AsyncExitStack

import grpc.aio
import pytest
import trustme

from kvstore.net.tls import TlsConfig, TlsCredentials
from tests.api.frontend.helpers import serve
from tests.state.helpers import put
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.e2e, pytest.mark.needs("haproxy")]

CONFIG = """
listen kvstore
    mode http
    bind fd@{fd}
    timeout connect 1m
    timeout client 1m
    timeout server 1m
    http-reuse always
    server node 127.0.0.1:{port} ssl ca-file {ca} alpn h2,http/1.1
"""


async def test_grpc_and_json_pass_through(tmp_path):
    authority = trustme.CA()
    ca, pem, config = tmp_path / "ca.pem", tmp_path / "node.pem", tmp_path / "haproxy.cfg"
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(serve(tls=TlsCredentials(TlsConfig(cert_file=pem, key_file=pem))))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        config.write_text(CONFIG.format(fd=listener.fileno(), port=server.port, ca=ca))
        command = ["haproxy", "-db", "-n", "200", "-f", config]
        proxy = await asyncio.to_thread(subprocess.Popen, command, pass_fds=[listener.fileno()])
        stack.enter_context(proxy)
        stack.callback(proxy.kill)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        async def request(path: str, fields: object = None):
            body = None if fields is None else json.dumps(fields).encode()
            return stack.enter_context(await asyncio.to_thread(opener.open, f"http://{address}{path}", body, WAIT_S))

        async def next_line(response):
            return json.loads(await asyncio.to_thread(response.readline))

        watch = await request("/v3/watch", {"create_request": {"key": "YQ=="}})
        assert (await next_line(watch))["result"]["created"]
        async with grpc.aio.insecure_channel(address) as channel:
            await channel.unary_unary("/etcdserverpb.KV/Put")(put(b"a", b"1").SerializeToString(), timeout=WAIT_S)
        assert (await next_line(watch))["result"]["events"][0]["kv"]["value"] == "MQ=="

        large = "A" * 1_600_000
        await request("/v3/kv/put", {"key": "Yg==", "value": large})
        assert (await next_line(await request("/v3/kv/range", {"key": "Yg=="})))["kvs"][0]["value"] == large
        for path in ("/readyz", "/metrics", "/ui/"):
            assert (await request(path)).status == 200
