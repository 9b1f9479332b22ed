"""gRPC and JSON over TLS on the client port."""

import asyncio
import http.client
import json
import ssl
import subprocess

import grpc
import grpc.aio
import pytest
import trustme
from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse

from kvstore.net.tls import TlsConfig, TlsCredentials
from tests.api.fake_replica import CLUSTER_ID
from tests.api.frontend.helpers import serve
from tests.net.http2.helpers import grpc_message


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def tls(authority, tmp_path) -> TlsCredentials:
    path = tmp_path / "server.pem"
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(path)
    return TlsCredentials(TlsConfig(cert_file=path, key_file=path))


def client_context(authority: trustme.CA) -> ssl.SSLContext:
    context = ssl.create_default_context()
    authority.configure_trust(context)
    return context


async def test_grpc_and_json_share_the_port(authority, tls):
    async with serve(tls=tls) as server:
        address = f"localhost:{server.port}"
        client_tls = grpc.ssl_channel_credentials(authority.cert_pem.bytes())
        async with grpc.aio.secure_channel(address, client_tls) as channel:
            range_stub = channel.unary_unary(
                "/etcdserverpb.KV/Range",
                request_serializer=RangeRequest.SerializeToString,
                response_deserializer=RangeResponse.FromString,
            )
            assert (await range_stub(RangeRequest(key=b"a"), timeout=60)).header.cluster_id == CLUSTER_ID
        assert await asyncio.to_thread(version, server.port, client_context(authority)) == "3.6.0"


def version(port: int, client_tls: ssl.SSLContext) -> str:
    connection = http.client.HTTPSConnection("localhost", port, context=client_tls, timeout=60)
    connection.request("GET", "/version")
    response = json.loads(connection.getresponse().read())
    connection.close()
    return response["etcdserver"]


@pytest.mark.parametrize(
    ("offered", "selected"),
    [(["h2"], "h2"), (["http/1.1"], "http/1.1"), (["h2", "http/1.1"], "h2"), (["http/1.1", "h2"], "h2")],
)
async def test_alpn_prefers_http2(authority, tls, offered, selected):
    async with serve(tls=tls) as server:
        client_tls = client_context(authority)
        client_tls.set_alpn_protocols(offered)
        _, writer = await asyncio.open_connection("localhost", server.port, ssl=client_tls)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == selected
        writer.transport.abort()


@pytest.mark.needs("curl")
async def test_curl_gets_json_by_default_and_grpc_over_http2(authority, tls, tmp_path):
    ca_file, body = tmp_path / "authority.pem", tmp_path / "body"
    authority.cert_pem.write_to_path(str(ca_file))
    body.write_bytes(grpc_message(RangeRequest(key=b"a").SerializeToString()))

    def curl(*arguments: str) -> str:
        command = ["curl", "--silent", "--show-error", "--include", "--max-time", "60", "--cacert", str(ca_file)]
        return subprocess.run([*command, *arguments], capture_output=True, check=True).stdout.decode("latin-1")

    async with serve(tls=tls) as server:
        address = f"https://localhost:{server.port}"
        output = await asyncio.to_thread(curl, "--data", '{"key": "YQ=="}', f"{address}/v3/kv/range")
        head, _, response = output.partition("\r\n\r\n")
        assert head.startswith("HTTP/2 200")
        assert json.loads(response)["header"]["cluster_id"] == str(CLUSTER_ID)

        grpc_headers = ("--header", "content-type: application/grpc", "--header", "te: trailers")
        http_2 = ("--no-alpn", "--http2-prior-knowledge", *grpc_headers, "--data-binary", f"@{body}")
        output = await asyncio.to_thread(curl, *http_2, f"{address}/etcdserverpb.KV/Range")
        assert output.startswith("HTTP/2 200")
        assert "grpc-status: 0" in output


async def test_plaintext_is_rejected(authority, tls):
    async with serve(tls=tls) as server:
        reader, writer = await asyncio.open_connection("localhost", server.port)
        writer.write(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
        assert (await reader.read()).endswith(b"plaintext was sent to a port that requires TLS\n")
        writer.close()
