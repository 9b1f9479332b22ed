"""Defaults and validation of `ServerConfig`.

`peers` lists the initial members, whereas `peer_addresses` overrides the addresses in the member list.
"""

from pathlib import Path
from typing import Any

import pytest

from kvstore.replica.config import HistoryRetention
from kvstore.server.config.files import load_toml
from kvstore.server.config.peer_list import parse_peers
from kvstore.server.config.server_config import Address, ConfigError, ServerConfig

PEERS = "1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400"

build = ServerConfig.build


@pytest.fixture(autouse=True)
def empty_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep `build` from finding the `kv-data` of a cluster that the user has started in the repository."""
    monkeypatch.chdir(tmp_path)


def test_default_is_single_node() -> None:
    config = build()

    assert config.node_id == 1
    assert config.peers == {1: Address("127.0.0.1", 2380)}
    assert config.listen_client == Address("127.0.0.1", 2379)
    assert config.listen_peer == Address("127.0.0.1", 2380)
    assert config.advertise_client == "http://127.0.0.1:2379"
    assert config.data_dir == Path("kv-data/1")


@pytest.mark.parametrize(("node_id", "port"), [(1, 2379), (2, 2389), (3, 2399)])
def test_defaults_derive_from_id_and_peers(node_id: int, port: int) -> None:
    config = build(id=node_id, peers=PEERS)

    assert config.listen_client == Address("127.0.0.1", port)
    assert config.listen_peer == Address("127.0.0.1", port + 1)
    assert config.advertise_client == f"http://127.0.0.1:{port}"
    assert config.data_dir == Path(f"kv-data/{node_id}")


@pytest.mark.parametrize("flags", [{"listen_peer": "a:12"}, {"advertise_peer": "a:12"}, {"peer_addresses": "1=a:12"}])
def test_client_address_derives_from_peer_address(flags: dict[str, str]) -> None:
    """The client port is the peer port minus one. Without `--id`, clients are served on loopback only."""
    assert build(id=1, **flags).listen_client == Address("a", 11)
    assert build(**flags).listen_client == Address("127.0.0.1", 11)


def test_explicit_settings_override_defaults() -> None:
    config = build(
        id=2,
        peers=PEERS,
        listen_client="0.0.0.0:5001",
        listen_peer="0.0.0.0:5002",
        advertise_client="http://kv.example:5001",
        data_dir="/srv/kv",
        heartbeat_ms=10,
        election_timeout_ms=30,
    )

    assert str(config.listen_client) == "0.0.0.0:5001"
    assert str(config.listen_peer) == "0.0.0.0:5002"
    assert config.advertise_client == "http://kv.example:5001"
    assert config.data_dir == Path("/srv/kv")
    assert (config.heartbeat_ms, config.election_timeout_ms) == (10, 30)


@pytest.mark.parametrize(
    ("settings", "message_parts"),
    [
        ({"id": 2}, ["--id 2", "--peers"]),
        ({"join": "a:1"}, ["--join", "--id"]),
        ({"id": 4, "join": "a:1"}, ["--listen-peer"]),
        ({"id": 4, "join": "a", "listen_peer": "d:2"}, ["--join", "'a'"]),
        ({"replace": True}, ["--replace", "--join"]),
        ({"learner": True}, ["--learner", "--join"]),
        ({"advertise_peer": "a:2", "peer_addresses": "1=b:2"}, ["a:2", "b:2"]),
        ({"peer_addresses": "1=a:2,2=a:2"}, ["--peer-addresses", "same address"]),
        ({"peers": PEERS}, ["1, 2, 3", "--id"]),
        ({"id": 4, "peers": PEERS}, ["--id 4", "1, 2, 3"]),
        ({"id": 1, "peers": ""}, ["--peers", "no node"]),
        ({"id": 1, "peers": "1"}, ["'1'", "HOST:PORT"]),
        ({"id": 1, "peers": "0=a:1"}, ["'0=a:1'", "an ID from 1"]),
        ({"id": 1, "peers": "1=a"}, ["'a'", "HOST:PORT"]),
        ({"id": 1, "peers": "1=a:0"}, ["'a:0'", "1 to 65535"]),
        ({"id": 1, "peers": "1=a:65536"}, ["'a:65536'", "1 to 65535"]),
        ({"id": 1, "peers": "1=a:1:2"}, ["'a:1:2'", "HOST:PORT"]),
        ({"id": 1, "peers": "1=a:1,1=b:2"}, ["node 1 is listed twice", "a:1", "b:2"]),
        ({"id": 1, "peers": "1=a:1,2=a:1"}, ["nodes 1 and 2", "a:1"]),
        ({"id": 1, "peers": "1=a:1"}, ["--listen-client", "peer port 1"]),
        ({"id": 1, "peers": PEERS, "listen_client": "2379"}, ["--listen-client", "'2379'"]),
        ({"id": 1, "peers": PEERS, "listen_peer": "a b:1"}, ["--listen-peer", "'a b:1'"]),
        (
            {"id": 1, "peers": PEERS, "listen_client": "127.0.0.1:2380"},
            ["--listen-client and --listen-peer", "2380"],
        ),
        ({"id": 1, "peers": "²=a:2"}, ["ID=HOST:PORT"]),
        ({"auto_compaction_retention": "²"}, ["not a duration"]),
        ({"heartbeat_ms": 0}, ["--heartbeat-ms (0)"]),
        ({"watch_progress_interval": "10"}, ["--watch-progress-interval: '10' is not a duration"]),
        ({"watch_progress_interval": "50ms"}, ["--watch-progress-interval (50ms)", "100ms"]),
        ({"auto_compaction_retention": "5 days"}, ["--auto-compaction-retention: '5 days'"]),
        ({"auto_compaction_mode": "revision", "auto_compaction_retention": "1h"}, ["'1h' is not a number"]),
        ({"heartbeat_ms": 400}, ["--election-timeout-ms (1000)", "--heartbeat-ms (400)"]),
    ],
)
def test_error_names_invalid_values(settings: dict[str, Any], message_parts: list[str]) -> None:
    with pytest.raises(ConfigError) as error:
        build(**settings)
    (line,) = str(error.value).splitlines()
    for part in message_parts:
        assert part in line


def test_parse_peers_sorts_and_strips() -> None:
    assert list(parse_peers(" 2=b:2 , 1=[::1]:1,")) == [1, 2]
    assert str(parse_peers("1=[::1]:1")[1]) == "[::1]:1"  # type: ignore[index]


BY_DEFAULT: dict[str, Any] = {"quiet_bytes": 32 << 20, "yields_to_quota": True}


@pytest.mark.parametrize(
    ("settings", "retention"),
    [
        ({}, HistoryRetention(seconds=3600, **BY_DEFAULT)),
        ({"auto_compaction_retention": "1h"}, HistoryRetention(seconds=3600)),
        ({"auto_compaction_retention": "72"}, HistoryRetention(seconds=72 * 3600)),
        ({"auto_compaction_retention": "1h30m"}, HistoryRetention(seconds=5400)),
        ({"auto_compaction_retention": "0.5s250ms"}, HistoryRetention(seconds=0.75)),
        ({"auto_compaction_retention": "0"}, HistoryRetention()),  # auto-compaction is off
        ({"auto_compaction_mode": "revision"}, HistoryRetention(revisions=1_000_000, **BY_DEFAULT)),
        ({"auto_compaction_mode": "revision", "auto_compaction_retention": "1000"}, HistoryRetention(revisions=1000)),
        ({"auto_compaction_mode": "revision", "auto_compaction_retention": "0"}, HistoryRetention()),
    ],
)
def test_auto_compaction_retention(settings: dict[str, Any], retention: HistoryRetention) -> None:
    assert build(**settings).auto_compaction == retention


def test_toml_accepts_dashes_and_peer_table(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('id = 1\ndata-dir = "/srv/kv"\nheartbeat_ms = 50\n[peers]\n1 = "a:1"\n2 = "b:2"\n')

    assert load_toml(file) == {"id": 1, "data_dir": "/srv/kv", "heartbeat_ms": 50, "peers": "1=a:1,2=b:2"}


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]", "0", "[0:0::0]", "[::ffff:0.0.0.0]"])
def test_wildcard_is_never_advertised(wildcard: str) -> None:
    node = {"id": 1, "peers": "1=db1:2380"}
    assert build(**node, listen_client=f"{wildcard}:7").advertise_client == "http://db1:7"
    assert (
        build(**node, advertise_client=f"http://a:1,http://{wildcard}:7").advertise_client == "http://a:1,http://db1:7"
    )

    config = build(id=1, peers=f"1={wildcard}:2380")
    assert config.advertise_peer.host not in (wildcard, "0.0.0.0", "[::]")
    assert config.advertise_client == f"http://{config.advertise_peer.host}:2379"
