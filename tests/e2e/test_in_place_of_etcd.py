"""Three members started by etcd's own command line, under etcd's own name, serve etcdctl and each other."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvstore.net.ports import HOST, PORTS_PER_NODE, free_base_port
from tests.e2e.test_etcdctl import run
from tests.waiting import until_blocking

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs("etcdctl"),
]


def test_what_launches_an_etcd_launches_this(tmp_path: Path) -> None:
    wrapper = tmp_path / "etcd"
    wrapper.write_text(f'#!/bin/sh\nexec {sys.executable} -m kvstore.cli.etcd "$@"\n', encoding="utf-8")
    wrapper.chmod(0o755)
    base = free_base_port()
    ports = {name: base + PORTS_PER_NODE * number for number, name in enumerate("abc")}
    cluster = ",".join(f"{name}=http://{HOST}:{port + 1}" for name, port in ports.items())
    endpoints = ",".join(f"{HOST}:{port}" for port in ports.values())
    with ExitStack() as stack:
        for name, port in ports.items():
            client, peer = f"http://{HOST}:{port}", f"http://{HOST}:{port + 1}"
            command = [
                *(str(wrapper), "--name", name, "--data-dir", str(tmp_path / f"{name}.etcd")),
                *("--listen-client-urls", client, "--advertise-client-urls", client),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--initial-cluster", cluster, "--initial-cluster-token", "t", "--initial-cluster-state", "new"),
            ]
            log = stack.enter_context((tmp_path / f"{name}.log").open("wb"))
            process = subprocess.Popen(command, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.terminate)
        until_blocking(lambda: run(endpoints, "put", "key", "value").returncode == 0)

        assert run(endpoints, "get", "key", "--print-value-only").stdout == "value\n"
        members = json.loads(run(endpoints, "member", "list", "-w", "json").stdout)["members"]
        assert [member["name"] for member in members] == ["a", "b", "c"]
        assert run(endpoints, "endpoint", "health").returncode == 0
