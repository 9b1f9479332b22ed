"""Runs `kv-server` and `kvstore-etcd` in this process, up to the point where they would start a node.

`kvstore-etcd` starts the same server from etcd's flags and environment variables.
"""

import logging
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvstore.cli import etcd, server
from kvstore.server.config.server_config import ServerConfig


@pytest.fixture
def config_or_exit_status(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[Callable[..., ServerConfig | int]]:
    """Provide a function that runs an entry point. It returns the node's configuration, or else the exit status."""
    configs: list[ServerConfig] = []

    async def serve(config: ServerConfig) -> None:
        configs.append(config)

    def run(main: Callable[[], None], *arguments: str, **environment: str) -> ServerConfig | int:
        monkeypatch.setattr(sys, "argv", ["program", *arguments])
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        files = set(tmp_path.iterdir())
        with pytest.raises(SystemExit) as exit_info:
            main()
        assert set(tmp_path.iterdir()) == files
        return exit_info.value.code or (configs.pop() if configs else 0)

    monkeypatch.setattr(os, "environ", dict(os.environ))  # a copy, because `kvstore-etcd` sets environment variables
    for module in (etcd, server):
        monkeypatch.setattr(module, "serve", serve)
    monkeypatch.chdir(tmp_path)
    # The entry points change the logging setup and the umask, so both are restored afterwards.
    handlers, level = list(logging.root.handlers), logging.root.level
    umask = os.umask(0o022)
    yield run
    os.umask(umask)
    logging.root.handlers[:] = handlers
    logging.root.setLevel(level)
    assert not configs, "a node was started despite an error"
