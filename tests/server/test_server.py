"""Start-up, joining, shutdown and fatal errors of a node with real files and ports."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from kvclient import AsyncClient, KvError

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.api.frontend import Frontend
from kvstore.net.ports import free_base_port, is_free
from kvstore.peers.transport.transport import PeerTransport
from kvstore.replica.replica import Replica
from kvstore.server.config.server_config import Address, ConfigError, ServerConfig
from kvstore.server.node.loop import NodeLoop
from kvstore.server.node.node import Node
from kvstore.server.process import serve
from kvstore.server.server import Server
from kvstore.server.startup import ports
from kvstore.state.store import Store
from kvstore.system.processes import wait_until
from tests.acceptor_log.helpers import hide_rows
from tests.api.auth.helpers import read_audit_log
from tests.server.helpers import node_config, running_server
from tests.waiting import WAIT_S, until


@pytest.fixture
def config(tmp_path: Path) -> Iterator[ServerConfig]:
    """Configure a single node. Its ports, which start at `base`, stay reserved until `base` is garbage collected."""
    base = free_base_port(nodes=1)
    yield node_config(tmp_path / "data", base)
    del base


async def test_node_publishes_its_name_and_urls_and_stop_is_idempotent(config: ServerConfig) -> None:
    async with running_server(config) as (server, client), asyncio.timeout(WAIT_S):
        assert (await client.put("key", "value")).revision == 2
        while not (member := (await client.members())[0]).name:
            pass
        assert len(await client.members()) == 1
    assert (member.name, member.client_urls) == ("node1", (f"http://{config.listen_client}",))
    await server.stop()
    assert not server.failure.done(), "the server reported a fatal error"
    assert is_free(str(config.listen_client))
    assert is_free(str(config.listen_peer))


@pytest.mark.slow
async def test_stop_releases_nothing_that_a_later_step_needs(
    config: ServerConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = [
        (Node, "wait_for_handover"),
        (Frontend, "stop"),
        (NodeLoop, "stop"),
        (Replica, "commit_state"),
        (PeerTransport, "close"),
        (Store, "close"),
        (SqliteAcceptorLog, "close"),
    ]
    calls = []

    def record(owner: type, name: str) -> None:
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, **k: (calls.append((owner, name)), method(*a, **k))[1])

    async with running_server(config) as (_, client):
        await client.put("key", "value")
        for step in steps:
            record(*step)
    rest = iter(calls)  # a subsequence, because the loop commits too, and the frontend is drained and later closed
    assert all(step in rest for step in steps), calls


@pytest.mark.slow
@pytest.mark.parametrize("end", [Server.stop, Server.crash])
@pytest.mark.parametrize(
    "step",
    [
        "startup.membership.check_cluster",
        "startup.membership.PeerTransport.listen",
        "startup.storage.verify_state",
        "server.prepare_to_serve",
    ],
)
async def test_start_answers_probes_and_can_be_abandoned_at_each_step(
    config: ServerConfig, monkeypatch: pytest.MonkeyPatch, step: str, end: Callable[[Server], Awaitable[None]]
) -> None:
    async with running_server(config) as (server, client):
        await client.put("key", "value")
        await server.crash()  # so that the next start verifies the state
    is_reached, earlier_tasks = asyncio.Event(), asyncio.all_tasks()

    async def hang(*_arguments: object, **_options: object) -> None:
        is_reached.set()
        await asyncio.Future()

    with monkeypatch.context() as patch:
        patch.setattr(f"kvstore.server.{step}", hang)
        server = Server(config)
        start = asyncio.create_task(server.start())
        await asyncio.wait_for(is_reached.wait(), WAIT_S)
        url = f"http://{config.listen_client}"
        (await asyncio.to_thread(urlopen, f"{url}/livez", timeout=WAIT_S)).close()
        with pytest.raises(HTTPError, match="503") as refusal:
            await asyncio.to_thread(urlopen, f"{url}/readyz", timeout=WAIT_S)
        refusal.value.close()
        start.cancel()
        await asyncio.wait([start])
        await end(server)
    assert not server.failure.done()
    await until(lambda: asyncio.all_tasks() <= earlier_tasks)
    async with running_server(config) as (_, client):  # which needs the ports and the directory's lock
        assert await client.get("key") is not None


@pytest.mark.parametrize("flag", ["--listen-client", "--peers"])
async def test_bind_failure_names_the_flag(config: ServerConfig, monkeypatch: pytest.MonkeyPatch, flag: str) -> None:
    # Skip the early check of the ports, so that the error comes from opening the listener itself.
    monkeypatch.setattr(ports, "check_bind", lambda _address: None)
    address = config.listen_client if flag == "--listen-client" else config.listen_peer
    server = Server(config)
    with (
        socket.create_server((address.host, address.port)),
        pytest.raises(ConfigError, match=f"^{flag}: cannot listen .*{address}"),
    ):
        await server.start()
    await server.stop()


@pytest.mark.parametrize(
    ("host", "cause"),
    [
        ("no.such.host.invalid", "does not resolve"),
        ("empty..label", "does not resolve"),
        ("192.0.2.1", "not an address of this machine"),
        ("127.0.0.1", "port is in use"),
    ],
)
async def test_bind_failure_names_the_cause(config: ServerConfig, host: str, cause: str) -> None:
    port = config.listen_client.port
    server = Server(replace(config, listen_client=Address(host, port)))
    with socket.create_server(("127.0.0.1", port)), pytest.raises(ConfigError, match=f"^--listen-client: .*{cause}"):
        await server.start()
    await server.stop()


async def test_serve_returns_on_sigterm(config: ServerConfig) -> None:
    task = asyncio.ensure_future(serve(config))
    async with AsyncClient(str(config.listen_client), timeout=WAIT_S) as client:
        async with asyncio.timeout(WAIT_S):
            while not (await client.status())[0].leader:
                pass
    os.kill(os.getpid(), signal.SIGTERM)
    async with asyncio.timeout(WAIT_S):
        await task


@pytest.mark.slow
def test_log_write_failure_exits_with_status_1(tmp_path: Path) -> None:
    base = free_base_port(nodes=1)
    log = tmp_path / "log"
    program = (
        "import sys; from kvstore.acceptor_log import SqliteAcceptorLog\n"
        "from kvstore.acceptor_log.errors import LogWriteFailed\n"
        "real = SqliteAcceptorLog.append\n"
        "def append(self, write, sync):\n"
        "    if self.stats().commits > 5: raise LogWriteFailed('acceptor.db', reason='the disk is gone')\n"
        "    real(self, write, sync=sync)\n"
        "SqliteAcceptorLog.append = append\n"
        "from kvstore.cli.server import main; main()\n"
    )
    flags = ["--id", "1", "--peers", f"1=127.0.0.1:{base + 1}", "--data-dir", str(tmp_path / "data")]
    with log.open("wb") as output:
        process = subprocess.Popen([sys.executable, "-c", program, *flags, "--log-format", "json"], stderr=output)

    async def write_keys() -> None:
        async with AsyncClient(f"127.0.0.1:{base}", timeout=5) as client:
            for number in range(100):
                await client.put("key", str(number))

    try:
        assert wait_until(lambda: "accepting client" in log.read_text(), timeout_s=60)
        with pytest.raises(KvError):
            asyncio.run(write_keys())
        assert process.wait(timeout=WAIT_S) == 1
    finally:
        process.kill()
        process.wait()
    last = json.loads(log.read_text().splitlines()[-1])
    assert last["level"] == "critical"
    assert "the disk is gone" in last["reason"]


@pytest.mark.slow
async def test_hidden_rows_cause_a_rebuild_before_serving(config: ServerConfig) -> None:
    state = config.data_dir / "state.db"
    async with running_server(config) as (_, client):
        for number in range(100):
            await client.put(f"key/{number}", "value")
    hide_rows(state)  # damages a page so that SQLite skips rows without an error
    async with running_server(config) as (_, client):
        assert len(list(await client.get("key/", prefix=True))) == 100
    assert state.with_name("state.db.damaged").exists()


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, secure=True)
async def test_join_is_audited(virtual_cluster):
    await virtual_cluster.add(learner=True)
    await virtual_cluster.terminate(1)
    *_, record = read_audit_log(virtual_cluster.node_dir(1) / "audit.log")
    assert record.items() >= {"event": "admin", "method": "Join", "outcome": "ok", "node": "2"}.items()
    assert record["certificate"] == "kvstore node 2"
    assert record["address"].startswith("127.")
