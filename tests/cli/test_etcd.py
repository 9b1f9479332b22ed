"""``kvstore-etcd``: etcd's flags make the node that they would make of an etcd, or are refused."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli import etcd
from kvstore.server.config import Address, ConfigError, ServerConfig


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[ServerConfig]:
    """What would be served."""
    configs: list[ServerConfig] = []

    async def serve(config: ServerConfig) -> None:
        configs.append(config)

    monkeypatch.setattr(etcd, "serve", serve)
    monkeypatch.chdir(tmp_path)
    return configs


def run(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> Any:
    monkeypatch.setattr(sys, "argv", ["kvstore-etcd", *arguments])
    with pytest.raises(SystemExit) as ended:
        etcd.main()
    return ended.value.code


def test_no_flags_at_all(monkeypatch, served):
    assert run(monkeypatch) in {0, None}
    (config,) = served
    assert (config.node_id, config.name, str(config.data_dir)) == (1, "default", "default.etcd")
    assert config.peers == {1: Address("localhost", 2380)}
    assert (str(config.listen_client), config.advertise_client) == ("localhost:2379", "http://localhost:2379")


def test_a_member_of_three_as_tools_start_it(monkeypatch, served, tmp_path):
    """One dash or two, flags of etcd's inner workings, variables: the members count in the order of their names."""
    (tmp_path / "data").mkdir(mode=0o755)
    monkeypatch.setenv("ETCD_INITIAL_CLUSTER_TOKEN", "ours")
    cluster = "b=http://10.0.0.2:2380,a=http://10.0.0.1:2380,c=http://10.0.0.3:2380"
    run(
        monkeypatch,
        *("-name", "b", "--data-dir", "data", "--enable-v2=true", "--pre-vote", "--logger", "zap"),
        *("--listen-client-urls", "http://127.0.0.1:2379,http://10.0.0.2:2379"),
        *("--advertise-client-urls", "http://10.0.0.2:2379", "--listen-peer-urls=http://0.0.0.0:2380"),
        *("--initial-advertise-peer-urls", "http://10.0.0.2:2380", "--initial-cluster", cluster),
        *("--initial-cluster-state", "new", "--heartbeat-interval", "50", "--election-timeout", "500"),
        *("--auto-compaction-retention", "2", "--experimental-watch-progress-notify-interval", "5s"),
    )
    (config,) = served
    assert (config.node_id, config.name, config.cluster_token) == (2, "b", "ours")
    assert config.peers == {n: Address(f"10.0.0.{n}", 2380) for n in (1, 2, 3)}
    assert config.listen_client == Address("127.0.0.1", 2379)
    assert config.extra_listen_client == (Address("10.0.0.2", 2379),)
    assert config.listen_peer == Address("0.0.0.0", 2380)
    assert (config.heartbeat_ms, config.election_timeout_ms) == (50, 500)
    assert (config.auto_compaction.seconds, config.watch_progress_s) == (7200, 5)
    assert (tmp_path / "data").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--name", "x", "--initial-cluster", "a=http://h:1"], ["--name x", "names a"]),
        (["--name", "a", "--initial-cluster", "a=http://h:1,a=http://h:2"], ["names a twice"]),
        (["--listen-client-urls", "https://h:1"], ["--listen-client-urls", "https://h:1", "no TLS"]),
        (["--listen-peer-urls", "http://h:1,http://h:2"], ["--listen-peer-urls", "2 URLs"]),
        (["--initial-cluster-state", "existing"], ["existing", "default.etcd"]),
        (["--client-cert-auth", "--name", "a"], ["--client-cert-auth"]),
        (["--trusted-ca-file=ca.pem"], ["--trusted-ca-file ca.pem"]),
        (["--no-such-flag"], ["--no-such-flag"]),
    ],
)
def test_what_cannot_be_honoured_is_refused_in_one_line(monkeypatch, served, capfd, arguments, words):
    assert run(monkeypatch, *arguments) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith("kvstore-etcd: ")
    assert all(word in line for word in words), line
    assert served == []


def test_the_version_is_said_as_etcd_says_it():
    command = [sys.executable, "-m", "kvstore.cli.etcd", "--version"]
    said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert said.splitlines()[0] == "etcd Version: 3.4.0"


def test_the_configuration_names_what_is_wrong():
    with pytest.raises(ConfigError, match="a member has one"):
        etcd.build_config(
            name="a",
            data_dir=None,
            listen_client_urls="http://h:1",
            advertise_client_urls="http://h:1",
            listen_peer_urls="http://h:2",
            initial_advertise_peer_urls="http://h:2,http://i:2",
            initial_cluster=None,
            initial_cluster_token="",
            initial_cluster_state="new",
            heartbeat_interval=100,
            election_timeout=1000,
            auto_compaction_mode="periodic",
            auto_compaction_retention="0",
            quota_backend_bytes=0,
            watch_progress_interval="10m",
        )


def test_both_wildcards_share_one_socket_and_are_not_advertised(monkeypatch, served):
    urls = "http://0.0.0.0:2379,http://[::]:2379"
    flags = (f"--listen-client-urls={urls}", f"--advertise-client-urls={urls}")
    run(monkeypatch, *flags, "--initial-advertise-peer-urls=http://db1:2380")
    (config,) = served
    assert (config.extra_listen_client, config.advertise_client) == ((), "http://db1:2379")
