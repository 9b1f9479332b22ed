"""One node in this process, with everything that it has in earnest: disk, ports, replica, API."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from kvclient import AsyncClient, KvError

from kvstore.devcluster.state import wait_until
from kvstore.integrity import consume_shutdown_marker, mark_clean_shutdown
from kvstore.net.ports import free_base_port, is_free
from kvstore.server import server as assembly
from kvstore.server.config import ConfigError, ServerConfig
from kvstore.server.server import Server, serve
from kvstore.state.errors import StateCorrupt
from tests.storage.helpers import flip, hide_rows


@pytest.fixture
def config(tmp_path: Path) -> Iterator[ServerConfig]:
    """Configure a single node. Its ports stay reserved while ``base`` is referenced."""
    base = free_base_port(nodes=1)
    yield ServerConfig.build(
        node_id=1,
        peers=f"1=127.0.0.1:{base + 1}",
        listen_client=None,
        listen_peer=None,
        advertise_client=None,
        data_dir=str(tmp_path / "data"),
        heartbeat_ms=20,
        election_timeout_ms=100,
    )
    del base


def test_a_node_alone_serves_publishes_itself_and_stops_twice(config: ServerConfig) -> None:
    async def story() -> None:
        server = Server(config)
        try:
            await server.start()
            async with AsyncClient(str(config.listen_client), timeout=30) as client:
                assert (await client.put("key", "value")).revision == 2
                async with asyncio.timeout(30):
                    while not (await client.members())[0].name:
                        pass
                (member,) = await client.members()
        finally:
            await server.stop()
        assert (member.name, member.client_urls) == ("node1", (f"http://{config.listen_client}",))
        await server.stop()
        assert not server.failure.done()
        assert is_free(str(config.listen_client))
        assert is_free(str(config.listen_peer))

    asyncio.run(story())


def test_what_one_process_wrote_the_next_one_has(config: ServerConfig) -> None:
    async def story(*, key: str, expected: bytes | None) -> None:
        server = Server(config)
        try:
            await server.start()
            async with AsyncClient(str(config.listen_client), timeout=30) as client:
                found = await client.get("key 1")
                assert (found and found.value) == expected
                await client.put(key, "value")
        finally:
            await server.stop()

    asyncio.run(story(key="key 1", expected=None))
    asyncio.run(story(key="key 2", expected=b"value"))


@pytest.mark.parametrize("flag", ["--listen-client", "--listen-peer"])
def test_a_port_that_is_taken_after_it_was_found_free_is_named(
    config: ServerConfig, monkeypatch: pytest.MonkeyPatch, flag: str
) -> None:
    monkeypatch.setattr(assembly, "is_free", lambda _address: True)
    address = config.listen_client if flag == "--listen-client" else config.listen_peer

    async def story() -> None:
        server = Server(config)
        with pytest.raises(ConfigError, match=f"^{flag}: cannot listen .*{address}"):
            await server.start()
        await server.stop()

    with socket.create_server((address.host, address.port)):
        asyncio.run(story())


def test_serve_returns_when_it_is_told_to_stop(config: ServerConfig) -> None:
    async def story() -> None:
        serving = asyncio.ensure_future(serve(config))
        async with AsyncClient(str(config.listen_client), timeout=30) as client:
            async with asyncio.timeout(30):
                while not (await client.status())[0].leader:
                    pass
        os.kill(os.getpid(), signal.SIGTERM)
        async with asyncio.timeout(30):
            await serving

    asyncio.run(story())


@pytest.mark.slow
def test_a_log_that_cannot_be_written_ends_the_process_at_once(tmp_path: Path) -> None:
    """Status 1 and a last word: no handler runs, nothing is answered that may not be durable."""
    base = free_base_port(nodes=1)
    log = tmp_path / "log"
    program = (
        "import sys; from kvstore.storage import SqliteAcceptorLog; from kvstore.storage.errors import LogWriteFailed\n"
        "real = SqliteAcceptorLog.append\n"
        "def append(self, write):\n"
        "    if self.stats().commits > 5: raise LogWriteFailed('acceptor.db', why='the disk is gone')\n"
        "    real(self, write)\n"
        "SqliteAcceptorLog.append = append\n"
        "from kvstore.cli.server import main; main()\n"
    )
    flags = ["--id", "1", "--peers", f"1=127.0.0.1:{base + 1}", "--data-dir", str(tmp_path / "data")]
    with log.open("wb") as output:
        process = subprocess.Popen([sys.executable, "-c", program, *flags, "--log-format", "json"], stderr=output)

    async def write_on() -> None:
        async with AsyncClient(f"127.0.0.1:{base}", timeout=5) as client:
            for number in range(100):
                await client.put("key", str(number))

    try:
        assert wait_until(lambda: "ready to serve" in log.read_text(), timeout_s=60)
        with pytest.raises(KvError):
            asyncio.run(write_on())
        assert process.wait(timeout=30) == 1
    finally:
        process.kill()
        process.wait()
    last = json.loads(log.read_text().splitlines()[-1])
    assert last["level"] == "critical"
    assert "the disk is gone" in last["message"]


def test_nobody_reads_from_a_state_with_hidden_rows(config: ServerConfig) -> None:
    """The file is not the one that the stop left: the node looks before it answers, and the next one makes it anew."""
    state = config.data_dir / "state.db"

    async def write() -> None:
        server = Server(config)
        await server.start()
        async with AsyncClient(str(config.listen_client), timeout=30) as client:
            for number in range(100):
                await client.put(f"key/{number}", "value")
        await server.stop()

    async def start(*, served: bool) -> None:
        server = Server(config)
        try:
            await server.start()
            async with AsyncClient(str(config.listen_client), timeout=30 if served else 0.5) as client:
                if served:
                    assert len(list(await client.get_prefix("key/"))) == 100
                else:
                    with pytest.raises(KvError):
                        await client.get_prefix("key/")
                    assert isinstance(await server.failure, StateCorrupt)
        finally:
            await server.stop()

    asyncio.run(write())
    hide_rows(state)
    asyncio.run(start(served=False))
    asyncio.run(start(served=True))


def test_a_file_that_was_touched_since_an_orderly_stop_is_checked(tmp_path: Path) -> None:
    """A clean one is read from at once, once: the next start needs a note of its own."""
    state = tmp_path / "state.db"
    assert consume_shutdown_marker(state), "there is none"
    state.write_bytes(b"one")
    mark_clean_shutdown(state)
    assert consume_shutdown_marker(state)
    assert not consume_shutdown_marker(state)
    mark_clean_shutdown(state)
    os.utime(state, ns=(0, 0))
    assert not consume_shutdown_marker(state)
    mark_clean_shutdown(state)
    flip(state.with_name("state-closed"), 0, bit=7)
    assert not consume_shutdown_marker(state), "what it says is no text any more"
