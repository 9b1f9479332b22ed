"""The client's TLS and logins, against kvstore and etcd: error messages, certificate rotation and revoked tokens.

The fixtures `endpoint` and `server` do not use TLS. A `exactly_once` client batches its calls on one stream.
"""

import asyncio
import logging
import shutil
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from argon2 import PasswordHasher
from kvclient import AsyncClient, Client, PermissionDenied, Unavailable
from kvclient._connection.context import ClientContext
from kvclient.errors import AuthenticationFailed, KvError, PasswordOutdated, TlsError, Unauthenticated
from kvclient.shared.credentials import Credentials

from benchmarks.tcp_proxy import TcpProxy
from kvstore.api.auth.passwords import PasswordChecker
from kvstore.net.ports import free_base_port
from kvstore.net.tls.authority import Authority, ensure_certificates
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.client.etcd import etcd
from tests.client.servers import expect_error_at_deadline, shared_loop, unused_endpoint
from tests.waiting import WAIT_S


@pytest.fixture(scope="module")
def certs(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("certs")


def tls_options(directory: Path, user: str = "root", *, valid_days: int = 1) -> dict[str, Path]:
    """Issue a client certificate from the CA in `directory`, and return the arguments for a `Client`."""
    ca_cert = ensure_certificates(directory, nodes=[1]).ca.cert
    pair = Authority(directory).issue_client(user, days=valid_days)
    return {"ca_cert": ca_cert, "cert": pair.cert, "key": pair.key}


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("kvstore", marks=pytest.mark.slow),
        pytest.param("etcd", marks=[pytest.mark.needs("etcd"), pytest.mark.release("parity")]),
    ],
)
def tls_endpoint(request, certs, tmp_path_factory) -> Iterator[str]:
    """Start a server that requires client certificates, and return its endpoint."""
    directory = ensure_certificates(certs, nodes=[1])
    flags = [
        f"--cert-file={directory.node(1).cert}",
        f"--key-file={directory.node(1).key}",
        f"--trusted-ca-file={directory.ca.cert}",
        "--client-cert-auth",
    ]
    if request.param == "etcd":
        with etcd(*flags, **tls_options(certs)) as process:
            yield process.endpoint(1)
        return
    cluster = LocalCluster(
        tmp_path_factory.mktemp("data"), nodes=1, base_port=free_base_port(nodes=1), server_flags=flags
    )
    cluster.start()
    try:
        with Client(cluster.endpoints, timeout=WAIT_S, **tls_options(certs)) as client:
            client.get("a")
        yield cluster.endpoints[0]
    finally:
        cluster.stop()


def put_error_message(client: Client) -> str:
    """Return the error of a put. On a busy machine, a short timeout may end before the first handshake does."""
    for timeout_s in (0.15, 2, 20):
        with pytest.raises(Unavailable) as error:
            client.put("a", "1", timeout=timeout_s)
        if "timed out" not in str(error.value):
            break
    assert "\n" not in str(error.value)
    return str(error.value)


@pytest.mark.parametrize("exactly_once", [True, False])
def test_errors_name_the_cause(tls_endpoint, certs, tmp_path, server, exactly_once):
    ours, foreign = tls_options(certs), tls_options(tmp_path)
    for endpoint, options, cause in [
        (tls_endpoint, {**ours, "ca_cert": foreign["ca_cert"]}, "not signed by a trusted CA"),
        (f"https://{tls_endpoint}", {}, "not signed by a trusted CA"),
        (tls_endpoint.replace("127.0.0.1", "0x7f000001"), ours, "not valid for '0x7f000001'"),  # 127.0.0.1 in hex
        (tls_endpoint, {"ca_cert": ours["ca_cert"]}, "client certificate"),
        (tls_endpoint, {**foreign, "ca_cert": ours["ca_cert"]}, "client certificate"),
        (tls_endpoint, tls_options(certs, "app", valid_days=-1), "expir"),  # "expired" or "expiry"
        (tls_endpoint, {}, "use https://"),
        (server.endpoint, ours, "not use TLS"),
    ]:
        with Client(endpoint, exactly_once=exactly_once, **options) as client:
            message = put_error_message(client)
        assert cause in message
        assert not ("has expired" in message and "peer port" in message)


def test_expired_server_certificate_is_reported_although_another_server_is_down(tmp_path):
    options, expired = tls_options(tmp_path), Authority(tmp_path).issue_node(1, days=-1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(expired.cert, expired.key)
    loop = shared_loop()
    listener = loop.run(loop.loop.create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=context))
    endpoint = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    with unused_endpoint() as down, Client([endpoint, down], **options) as client:
        error = expect_error_at_deadline(lambda timeout_s: client.get("a", timeout=timeout_s), TlsError)
    loop.call(listener.close)
    assert "certificate has expired" in error.message


def test_invalid_arguments(certs):
    ours = tls_options(certs)
    for options, message in [
        ({**ours, "key": tls_options(certs, "other")["key"]}, "key does not match"),
        ({"ca_cert": certs / "missing"}, "missing: No such file"),
        ({"ca_cert": ours["key"]}, "no certificate"),
        ({"key": ours["key"]}, "without its certificate"),
        ({"user": "a"}, "without a password"),
        ({"password": "b"}, "without a user"),
        ({**ours, "endpoints": "http://a"}, "cannot be combined"),
        ({"endpoints": "https://a,http://b"}, "cannot be combined"),
        # `refresh_members` takes endpoints from the member list. Without TLS, they cannot be trusted with a password.
        ({"user": "a", "password": "b", "refresh_members": 1}, "needs TLS"),
    ]:
        with pytest.raises(ValueError, match=message):
            Client(**options)


def test_rotated_files_are_used_unless_they_are_invalid(tls_endpoint, certs, tmp_path, caplog):
    paths = tls_options(tmp_path)
    with Client(tls_endpoint, timeout=WAIT_S, **paths) as client:
        assert "trusted CA" in put_error_message(client)
        for name, path in tls_options(certs).items():
            shutil.copy(path, paths[name])
        client.put("a", "1")
    with Client(tls_endpoint, timeout=WAIT_S, **paths) as client:
        paths["key"].write_text("half written")
        client.put("a", "2")
    assert "keeping the previous" in caplog.text


def test_hanging_file_leaves_the_loaded_certificates_in_use(tls_endpoint, certs, monkeypatch):
    has_hung, may_return = threading.Event(), threading.Event()

    def hang(*_arguments, **_options) -> bytes:
        has_hung.set()
        may_return.wait()
        return b""

    with Client(tls_endpoint, timeout=WAIT_S, **tls_options(certs)) as client:
        monkeypatch.setattr("kvclient.shared.credentials.read_limited", hang)
        try:
            client.put("a", "1")
            assert has_hung.wait(WAIT_S)
        finally:
            may_return.set()


FORK_THEN_PATCH_SCRIPT = """
import os, sys, warnings, kvclient
warnings.simplefilter("ignore")
client = kvclient.Client(sys.argv[1], ca_cert=sys.argv[2], cert=sys.argv[3], key=sys.argv[4], timeout=60)
client.put("forked", "parent")
if os.fork():
    assert os.wait()[1] == 0
    assert client.get("forked").value == b"x" * 1_000_000
else:
    from gevent import monkey
    monkey.patch_all()
    client.put("forked", b"x" * 1_000_000)
"""


def test_tls_in_a_child_that_patches_for_gevent(tls_endpoint, certs):
    command = [
        sys.executable,
        "-c",
        FORK_THEN_PATCH_SCRIPT,
        tls_endpoint.replace("127.0.0.1", "localhost"),
        *tls_options(certs).values(),
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_S, check=False)
    assert (result.returncode, result.stderr) == (0, "")


def test_advertised_addresses_neither_downgrade_tls_nor_receive_plaintext_credentials():
    """A TLS client trusts only https URLs. Without TLS, a client with a password keeps to its configured endpoints."""
    urls, credentials = ["http://a:1", "http://b:1", "https://c:1"], Credentials(user="a", password="b")
    assert ClientContext("https://a:1", timeout_s=1, credentials=credentials).allowed_addresses(urls) == ["c:1"]
    assert ClientContext("a:1", timeout_s=1, credentials=credentials).allowed_addresses(urls) == ["a:1"]
    assert ClientContext("a:1", timeout_s=1).allowed_addresses(urls) == ["a:1", "b:1"]


async def enable_auth(root: AsyncClient) -> None:
    await root.auth.add_role("root")
    for user in ("root", "app"):
        await root.auth.add_user(user, "secret")
        await root.auth.grant_role(user, "root")
    await root.auth.enable()


def client_as_user(endpoint: str, user: str, password: str = "secret") -> AsyncClient:
    return AsyncClient(endpoint, user=user, password=password, timeout=WAIT_S)


@pytest.mark.slow
async def test_logging_in_again_keeps_watches_leases_and_writes(endpoint, caplog):
    async def write() -> None:
        while not done.is_set():
            revisions.append((await app.put("a", "1")).revision)

    caplog.set_level(logging.DEBUG)
    done, revisions = asyncio.Event(), []
    async with (
        client_as_user(endpoint, "root") as root,
        client_as_user(endpoint, "app") as app,
        app.watch("a") as watch,
        app.lock("door", ttl=60) as lock,
    ):
        writers = asyncio.gather(*(write() for _ in range(4)))
        await enable_auth(root)
        for _ in range(2):
            await app.get("a")
            await root.auth.change_password("app", "secret")  # revokes the user's tokens
            assert await app.renew_lease(lock.lease_id)
        done.set()
        await writers
        assert (await app.get("a")).version == len(revisions)
        assert [(await watch.next(timeout=WAIT_S)).revision for _ in revisions] == sorted(revisions)
        await root.auth.change_password("app", "secret")
        await app.watch("b")
        await root.auth.change_password("app", "secret")
        assert (await app.status())[0].error is None
        assert root._connections.pool()._token not in caplog.text
        await root.auth.disable()
        await app.put("b", "1")


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_write_whose_response_was_lost_is_not_repeated_after_a_new_login(virtual_cluster):
    direct = virtual_cluster.endpoint(1)
    proxy = TcpProxy(direct)
    async with (
        proxy.listening() as proxied,
        client_as_user(direct, "root") as root,
        client_as_user(proxied, "app") as app,
    ):
        await enable_auth(root)
        await app.put("b", "1")
        proxy.connections[-1].stall_downstream()  # holds back the server's responses
        async with root.watch("a") as watch:
            put = asyncio.create_task(app.put("a", "1"))
            applied = await watch.next(timeout=WAIT_S)
        await root.auth.change_password("app", "secret")  # revokes the user's tokens
        proxy.connections[0].reset()
        assert ((await put).revision, (await app.get("a")).version) == (applied.revision, 1)


@pytest.mark.long
async def test_rejected_credentials_raise_typed_errors(endpoint):
    async with client_as_user(endpoint, "root") as root:
        await enable_auth(root)
        await root.auth.revoke_role("app", "root")
    for client, kind in [
        (AsyncClient(endpoint, timeout=WAIT_S), Unauthenticated),
        (client_as_user(endpoint, "app", "wrong"), AuthenticationFailed),
        (client_as_user(endpoint, "app"), PermissionDenied),
    ]:
        async with client, asyncio.timeout(WAIT_S / 2):
            calls = (client.put("a", "1"), client.get("a"), client.watch("a"), client.lock("a").acquire())
            assert [type(error) for error in await asyncio.gather(*calls, return_exceptions=True)] == [kind] * 4


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("is_file_first", [True, False])
async def test_password_file_is_read_again_after_a_failed_login(virtual_cluster, tmp_path, monkeypatch, is_file_first):
    endpoint, path = virtual_cluster.endpoint(1), tmp_path / "password"
    path.write_text("secret\n")
    monkeypatch.chdir(tmp_path)
    async with (
        client_as_user(endpoint, "root") as root,
        AsyncClient.from_url(f"http://app@{endpoint}?password_file=password") as app,
    ):
        monkeypatch.chdir("/")
        await enable_auth(root)
        watch = await app.watch("a")
        if is_file_first:
            path.write_text("new\n")
        await app.put("b", "")
        await root.auth.change_password("app", "new")
        if not is_file_first:
            reason = f"authentication failed.*{path}"
            with pytest.raises(KvError, match=reason):  # it is sent before the client learns that its stream has ended
                await app.put("b", "")
            with pytest.raises(PasswordOutdated, match=reason):
                await app.put("a", "0")
            path.write_text("new\n")
        await app.put("a", "1")
        assert (await watch.next(timeout=WAIT_S)).value == b"1"


@pytest.fixture
def refused_logins(monkeypatch):
    """Make passwords cheap to check, and return a list that gains an item whenever a server refuses a password."""

    async def verify(checker, password_hash, password):
        is_correct = await original(checker, password_hash, password)
        if not is_correct:
            refused.append(password)
        return is_correct

    refused, original = [], PasswordChecker.verify
    monkeypatch.setattr("kvstore.api.auth.passwords._HASHER", PasswordHasher(time_cost=1, memory_cost=8, parallelism=1))
    monkeypatch.setattr(PasswordChecker, "verify", verify)
    return refused


@asynccontextmanager
async def logged_in_with_a_file(virtual_cluster, tmp_path):
    """Yield a client of root, a client of the user `app` that has logged in, and the password file of `app`."""
    endpoint, path = virtual_cluster.endpoint(1), tmp_path / "password"
    path.write_text("secret")
    async with (
        client_as_user(endpoint, "root") as root,
        AsyncClient.from_url(f"http://app@{endpoint}?password_file={path}") as app,
    ):
        await enable_auth(root)
        await app.get("a")
        yield root, app, path


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("gap_s", [0.5, 3])
@pytest.mark.parametrize("change", ["user added again", "password changed back", "file first", "server first"])
async def test_lock_survives_each_short_change_of_the_password(
    virtual_cluster, tmp_path, refused_logins, change, gap_s
):
    async def write_file(password):
        path.write_text(password)

    async def add_user(_password):
        await root.auth.add_user("app", "secret")
        await root.auth.grant_role("app", "root")

    async with logged_in_with_a_file(virtual_cluster, tmp_path) as (root, app, path):
        change_password = partial(root.auth.change_password, "app")
        first_step, second_step = {
            "user added again": (lambda _password: root.auth.delete_user("app"), add_user),
            "password changed back": (change_password, lambda _password: change_password("secret")),
            "file first": (write_file, change_password),
            "server first": (change_password, write_file),
        }[change]
        lock = app.lock("door")
        await lock.acquire()
        for password in ("second", "third"):  # the second change must not inherit the pauses of the first
            refused_logins.clear()
            await first_step(password)
            read = asyncio.create_task(app.get("a", timeout=2 * gap_s + 2))
            await asyncio.sleep(gap_s)
            await second_step(password)
            await read
            await asyncio.sleep(70)
            assert refused_logins
            assert lock.is_held


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("remedy", ["file", "server"])
async def test_busy_client_rarely_sends_an_outdated_password_and_recovers(
    virtual_cluster, tmp_path, refused_logins, remedy
):
    async def call_for(duration_s):
        """Call constantly, and return the type of the last error, or None if the last call succeeded."""
        deadline = asyncio.get_running_loop().time() + duration_s
        while asyncio.get_running_loop().time() < deadline:
            (result,) = await asyncio.gather(app.get("a"), return_exceptions=True)
            await asyncio.sleep(0.5)
        return result and type(result)

    async with logged_in_with_a_file(virtual_cluster, tmp_path) as (root, app, path):
        await root.auth.change_password("app", "new")
        assert await call_for(50) is PasswordOutdated
        assert await call_for(20) is AuthenticationFailed
        assert len(refused_logins) <= 8
        refused_logins.clear()
        assert await call_for(180) is AuthenticationFailed
        assert len(refused_logins) <= 3

        if remedy == "file":
            path.write_text("new")
            assert await call_for(3) is None
        else:
            await root.auth.change_password("app", "secret")
            assert await call_for(65) is None


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_password_file_that_was_never_right_fails_at_once(virtual_cluster, tmp_path):
    endpoint, path = virtual_cluster.endpoint(1), tmp_path / "password"
    path.write_text("wrong\n")
    async with (
        client_as_user(endpoint, "root") as root,
        AsyncClient.from_url(f"http://app@{endpoint}?password_file={path}") as app,
    ):
        await enable_auth(root)
        with pytest.raises(AuthenticationFailed):
            await app.get("a")


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, secure=True)
async def test_client_with_a_certificate_logs_in_at_its_next_connection_after_auth_enable(virtual_cluster):
    root = virtual_cluster.client()
    await root.auth.add_user("app", "secret")
    await root.auth.disable()
    app = virtual_cluster.client(user="app", password="secret")  # with root's certificate
    await app.get("a")
    await root.auth.enable()
    await virtual_cluster.kill(1)
    await virtual_cluster.restart(1)
    with pytest.raises(PermissionDenied):
        await app.get("a")
