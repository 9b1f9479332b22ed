"""The clients' port behind TLS: the same two protocols, to whoever trusts its certificate."""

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

from tests.frontend.fronts import serve
from tests.net.http2.peer import message


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


def server_side(authority: trustme.CA) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("localhost").configure_cert(context)
    return context


def client_side(authority: trustme.CA) -> ssl.SSLContext:
    context = ssl.create_default_context()
    authority.configure_trust(context)
    return context


def test_grpc_and_json_share_the_port(authority):
    async def story() -> None:
        async with serve(tls=server_side(authority)) as served:
            address = f"localhost:{served.port}"
            trust = grpc.ssl_channel_credentials(authority.cert_pem.bytes())
            async with grpc.aio.secure_channel(address, trust) as channel:
                ranged = channel.unary_unary(
                    "/etcdserverpb.KV/Range",
                    request_serializer=RangeRequest.SerializeToString,
                    response_deserializer=RangeResponse.FromString,
                )
                assert (await ranged(RangeRequest(key=b"a"), timeout=60)).header.cluster_id == 0xC1
            assert await asyncio.to_thread(version, served.port, client_side(authority)) == "3.4.0"

    asyncio.run(story())


def version(port: int, trust: ssl.SSLContext) -> str:
    connection = http.client.HTTPSConnection("localhost", port, context=trust, timeout=60)
    connection.request("GET", "/version")
    answer = json.loads(connection.getresponse().read())
    connection.close()
    return answer["etcdserver"]


@pytest.mark.parametrize(
    ("offered", "chosen"), [(["h2"], "h2"), (["http/1.1"], "http/1.1"), (["h2", "http/1.1"], "http/1.1")]
)
def test_the_protocol_is_agreed_on_with_the_certificate(authority, offered, chosen):
    """Who takes either wants JSON: clients of gRPC offer nothing but h2."""

    async def story() -> None:
        async with serve(tls=server_side(authority)) as served:
            trust = client_side(authority)
            trust.set_alpn_protocols(offered)
            _, writer = await asyncio.open_connection("localhost", served.port, ssl=trust)
            assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == chosen
            writer.transport.abort()

    asyncio.run(story())


@pytest.mark.needs("curl")
def test_curl_gets_json_as_it_is_and_grpc_where_it_insists_on_http_2(authority, tmp_path):
    trusted, body = tmp_path / "authority.pem", tmp_path / "body"
    authority.cert_pem.write_to_path(str(trusted))
    body.write_bytes(message(RangeRequest(key=b"a").SerializeToString()))

    def curl(*arguments: str) -> str:
        command = ["curl", "--silent", "--show-error", "--include", "--max-time", "60", "--cacert", str(trusted)]
        return subprocess.run([*command, *arguments], capture_output=True, check=True).stdout.decode("latin-1")

    async def story() -> None:
        async with serve(tls=server_side(authority)) as served:
            address = f"https://localhost:{served.port}"
            told = await asyncio.to_thread(curl, "--data", '{"key": "YQ=="}', f"{address}/v3/kv/range")
            head, _, answer = told.partition("\r\n\r\n")
            assert head.startswith("HTTP/1.1 200")
            assert json.loads(answer)["header"]["cluster_id"] == str(0xC1)

            grpc_headers = ("--header", "content-type: application/grpc", "--header", "te: trailers")
            http_2 = ("--no-alpn", "--http2-prior-knowledge", *grpc_headers, "--data-binary", f"@{body}")
            told = await asyncio.to_thread(curl, *http_2, f"{address}/etcdserverpb.KV/Range")
            assert told.startswith("HTTP/2 200")
            assert "grpc-status: 0" in told

    asyncio.run(story())


def test_who_speaks_in_the_clear_gets_nowhere(authority):
    async def story() -> None:
        async with serve(tls=server_side(authority)) as served:
            reader, writer = await asyncio.open_connection("localhost", served.port)
            writer.write(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
            assert b"etcdserver" not in await reader.read()
            writer.close()

    asyncio.run(story())
