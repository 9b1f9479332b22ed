"""The `kv-server` command line: precedence of settings, error messages and log options.

The fixture `config_or_exit_status` runs the command without starting a node. It returns the configuration that the node
would have started with, or the exit status if the command ends before that.
"""

import json
import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.cli.server import main

PEERS = "1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400"
logger = logging.getLogger("kvstore.test")


@pytest.fixture
def startup_error(config_or_exit_status, capsys) -> Callable[..., str]:
    """Provide a function that runs kv-server, expects a start-up error, and returns its single line."""

    def run(*arguments: str, **environment: str) -> str:
        assert config_or_exit_status(main, *arguments, **environment) == 2
        output = capsys.readouterr()
        (line,) = output.err.splitlines()
        assert line.startswith("kv-server: ")
        assert not output.out
        return line

    return run


def test_defaults(config_or_exit_status) -> None:
    assert str(config_or_exit_status(main).listen_client) == "127.0.0.1:2379"


def test_flag_overrides_environment_which_overrides_file(config_or_exit_status) -> None:
    Path("node.toml").write_text('heartbeat-ms = 11\nelection-timeout-ms = 1111\ndata-dir = "file"\n')
    config = config_or_exit_status(
        main, "--config=node.toml", "--data-dir=flag", KV_ELECTION_TIMEOUT_MS="2222", KV_DATA_DIR="env"
    )
    assert (config.heartbeat_ms, config.election_timeout_ms, config.data_dir) == (11, 2222, Path("flag"))


def test_settings_from_environment(config_or_exit_status) -> None:
    Path("node.toml").write_text("heartbeat_ms = 33\n")
    config = config_or_exit_status(
        main, KV_CONFIG="node.toml", KV_ID="2", KV_PEERS=PEERS, KV_LISTEN_PEER="host:7", KV_INSECURE="1"
    )
    assert (config.heartbeat_ms, config.node_id, str(config.listen_peer)) == (33, 2, "host:7")


def test_lists_in_the_file_may_be_arrays(config_or_exit_status) -> None:
    Path("node.toml").write_text(f"id = 2\npeers = {PEERS.split(',')}\n")
    assert list(config_or_exit_status(main, "--config=node.toml").peers) == [1, 2, 3]


@pytest.mark.parametrize(
    ("argument", "fragment"),
    [
        ("--nonsense", "No such option"),
        ("extra", "unexpected extra argument"),
        ("--id=2", "--id 2 needs --peers"),
        ("--log-level=loud", "'debug', 'info', 'warning', 'error'"),
        ("--heartbeat-ms=1.5", "'1.5' is not a valid integer"),
        (f"--max-client-memory-bytes={(128 << 20) - 1}", str(128 << 20)),
        ("--config=missing.toml", "--config missing.toml: No such file"),
    ],
)
def test_invalid_flag(startup_error, argument: str, fragment: str) -> None:
    assert fragment in startup_error(argument)


@pytest.mark.parametrize(("name", "value"), [("KV_ID", "x"), ("KV_LOG_FORMAT", "xml"), ("KV_FAILPOINTS", "commit=1")])
def test_invalid_environment_variable(startup_error, name: str, value: str) -> None:
    line = startup_error(**{name: value})
    assert name in line
    assert repr(value) in line


@pytest.mark.parametrize(
    ("content", "fragment"),
    [
        (b"id = ", "node.toml: not TOML"),
        (b"\xff\xfe", "node.toml: not TOML"),
        (b"speed = 3", "unknown setting 'speed'"),
        (b'config = "another.toml"', "unknown setting 'config'"),
        (b'id = "x"', "--config"),
        (b"id = [1]", "id is [1]"),
        (b"id = true", "id is True"),
        (b"heartbeat-ms = 1.5", "heartbeat_ms is 1.5"),
    ],
)
def test_invalid_config_file(startup_error, content: bytes, fragment: str) -> None:
    Path("node.toml").write_bytes(content)
    assert fragment in startup_error("--config", "node.toml")


@pytest.mark.parametrize(("flag", "fragment"), [("--help", "kv-server --id 1 --peers"), ("--version", "kv-server 1.")])
def test_help_and_version(config_or_exit_status, capsys, flag: str, fragment: str) -> None:
    assert config_or_exit_status(main, flag) == 0
    assert fragment in capsys.readouterr().out


def test_json_log_format(config_or_exit_status, capsys) -> None:
    config_or_exit_status(main, "--log-format", "json")
    logger.error("two\nlines and %s", "ümläuts", exc_info=ValueError("injected"))

    (record,) = map(json.loads, capsys.readouterr().err.splitlines())
    assert (record["level"], record["message"]) == ("error", "two\nlines and ümläuts")
    assert record["exception"].endswith("ValueError: injected")


def test_log_level_and_node_field(config_or_exit_status, capsys) -> None:
    config_or_exit_status(main, "--id", "2", "--peers", PEERS, "--log-level", "WARNING")
    logger.info("hidden")
    logger.warning("visible")

    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("WARNING visible node=2 logger=kvstore.test")
