"""Client certificates, protocol settings and handshake floods on the client port."""

import asyncio
import contextlib
import ssl
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from kvclient import AsyncClient
from kvclient.errors import TlsError

from kvstore.callers import Scheduler
from kvstore.net import listener
from kvstore.net.tls import TlsCredentials
from kvstore.net.tls.authority import Authority, ensure_certificates
from tests.api.frontend.helpers import serve, until_closed
from tests.net.tls.certificates import logged_reasons, node_tls_config, write_crl
from tests.waiting import until


@pytest.fixture
def certs(tmp_path):
    return ensure_certificates(tmp_path, nodes=[1], users=["root", "other"])


def credentials(certs, **settings) -> TlsCredentials:
    return TlsCredentials(replace(node_tls_config(certs, 1), **settings))


def client_context(certs, files) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=certs.ca.cert)
    if files:
        context.load_cert_chain(*files)
    return context


@contextlib.asynccontextmanager
async def connect(server, context, **options):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context, **options)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


async def assert_served(reader, writer) -> None:
    writer.write(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
    assert b"etcdserver" in await reader.readuntil(b"}")


async def request_once(server, context) -> None:
    async with connect(server, context) as streams:
        await assert_served(*streams)


@pytest.mark.parametrize(
    ("issue", "alert", "logged"),
    [
        (lambda _: None, "certificate required", "no client certificate"),
        (lambda path: Authority(path).issue_client("a", days=-1), "certificate expired", "has expired"),
        (lambda path: Authority.create(path / "b").issue_client("a"), "unknown ca", "not signed by a trusted CA"),
    ],
)
async def test_both_sides_learn_why_a_certificate_is_rejected(certs, issue, alert, logged, caplog):
    async with serve(tls=credentials(certs)) as server:
        with pytest.raises(ssl.SSLError, match=alert):
            await request_once(server, client_context(certs, issue(certs.path)))
    assert logged in logged_reasons(caplog)


async def test_optional_certificate_is_still_verified(certs):
    async with serve(tls=credentials(certs, require_certificate=False)) as server:
        await request_once(server, client_context(certs, None))
        with pytest.raises(ssl.SSLError, match="unknown ca"):
            await request_once(server, client_context(certs, Authority.create(certs.path / "b").issue_client("root")))


@pytest.mark.parametrize("encoding", [Encoding.PEM, Encoding.DER])
async def test_revocation_ends_open_connections_and_refuses_new_ones(certs, encoding):
    tls, root = credentials(certs, crl_file=write_crl(certs)), certs.client("root")
    async with (
        serve(tls=tls) as server,
        connect(server, client_context(certs, root)) as revoked,
        connect(server, client_context(certs, certs.client("other"))) as other,
    ):
        await assert_served(*revoked)
        path = write_crl(certs, root.cert, encoding=encoding)
        await tls.reload()
        await until_closed(revoked[0])
        await assert_served(*other)

        path.write_bytes(b"")  # a damaged list must not lift the revocation
        await tls.reload()
        async with connect(server, client_context(certs, root)) as (reader, _):
            assert b"has been revoked" in await reader.read()

        # Revoking the CA also revokes every certificate that it signed. The server learns a certificate's issuers from
        # a private part of `ssl`, so this also checks that part on each version of Python.
        write_crl(certs, certs.ca.cert)
        await tls.reload()
        await until_closed(other[0])


async def test_revocation_ends_connections_whose_certificate_has_expired_since(certs, monkeypatch):
    tls, authority = credentials(certs, crl_file=write_crl(certs)), Authority(certs.path)
    async with (
        serve(tls=tls) as server,
        connect(server, client_context(certs, authority.issue_client("app", days=1))) as expired,
        connect(server, client_context(certs, certs.client("other"))) as other,
    ):
        await assert_served(*expired)
        later = datetime.now(UTC) + timedelta(days=2)
        monkeypatch.setattr("kvstore.net.tls.credentials.datetime", Mock(now=lambda _zone: later))
        write_crl(certs, encoding=Encoding.DER)  # a routine refresh
        await tls.reload()
        await assert_served(*expired)

        write_crl(certs, authority.issue_client("app").cert)
        await tls.reload()
        await until_closed(expired[0])
        await assert_served(*other)


@pytest.mark.slow
async def test_kvclient_reports_revocation(certs):
    cert, key = certs.client("root")
    async with (
        serve(tls=credentials(certs, crl_file=write_crl(certs, cert))) as server,
        AsyncClient(f"127.0.0.1:{server.port}", ca_cert=certs.ca.cert, cert=cert, key=key, timeout=3) as client,
    ):
        with pytest.raises(TlsError, match="has been revoked"):
            await client.get("a")


async def test_versions_and_cipher_suites(certs):
    context = client_context(certs, certs.client("root"))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    async with serve(tls=credentials(certs, min_version=ssl.TLSVersion.TLSv1_3)) as server:
        with pytest.raises(ssl.SSLError, match="protocol version"):
            await request_once(server, context)
    tls = credentials(certs, cipher_suites=("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",))
    async with serve(tls=tls) as server, connect(server, context) as (reader, writer):
        await assert_served(reader, writer)
        assert writer.get_extra_info("cipher")[0] == "ECDHE-ECDSA-CHACHA20-POLY1305"


@pytest.mark.long
@pytest.mark.parametrize(("connections_max", "memory_max"), [(9, 512 << 20), (100, 2 * (8 * 70 + 69) << 10)])
async def test_unfinished_handshakes_displace_only_each_other(certs, monkeypatch, connections_max, memory_max):
    # Remove the grace period during which a connection cannot be closed to make room for another.
    monkeypatch.setattr(listener, "_EVICTABLE_AFTER_IDLE_S", 0.0)
    context = client_context(certs, certs.client("root"))
    async with contextlib.AsyncExitStack() as stack:
        server = await stack.enter_async_context(
            serve(tls=credentials(certs), connections_max=connections_max, scheduler=Scheduler(memory_max=memory_max))
        )
        established = await stack.enter_async_context(connect(server, context))
        await assert_served(*established)
        flood = [await stack.enter_async_context(connect(server, None)) for _ in range(40)]
        await until(lambda: sum(reader.at_eof() for reader, _ in flood) == 32)  # either limit leaves 8 of the 40
        assert server.frontend.connections == 9
        await assert_served(*established)
        await request_once(server, context)
