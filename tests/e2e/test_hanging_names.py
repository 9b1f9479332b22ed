"""Real nodes and commands, while the lookups of some host names never return."""

import os
import subprocess
from pathlib import Path

import pytest

from kvstore.system.node_output import JOINED_MESSAGE
from tests.e2e.clusters import compile_preload_library, script_path
from tests.e2e.nodes import Node
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("cc")]


@pytest.fixture
def dns(tmp_path: Path) -> dict[str, str]:
    """An environment in which NAME.test is this machine. Lookups hang while `tmp_path` has a file of that name."""
    return {"LD_PRELOAD": str(compile_preload_library("hanging_names.c", tmp_path)), "HANGING_NAMES": str(tmp_path)}


def named(address: str, name: str) -> str:
    return address.replace("127.0.0.1", f"{name}.test")


def test_cluster_does_without_a_lost_name(nodes: dict[int, Node], dns: dict[str, str], tmp_path: Path) -> None:
    peers = ",".join(f"{i}={named(nodes[i].peer_address, f'n{i}')}" for i in (1, 2, 3))
    for i in (1, 2, 3):
        nodes[i].start("--id", i, "--peers", peers, **dns)
    nodes[1].wait_voting().put_test_key("before")
    nodes[2].wait_voting()
    nodes[3].wait_voting()
    (lost := tmp_path / "n1.test").touch()
    nodes[1].kill()
    block_until(lambda: lost.stat().st_size >= 2)

    nodes[2].stop()
    nodes[2].restart(**dns).wait_voting().put_test_key("after a restart")
    assert lost.stat().st_size == 3  # one lookup by each process

    endpoints = ",".join(named(nodes[i].client_address, f"n{i}") for i in (1, 2, 3))
    nodes[4].start("--id=4", "--learner", "--listen-peer", nodes[4].peer_address, "--join", endpoints, **dns)
    block_until(lambda: JOINED_MESSAGE in nodes[4].output)
    assert "fetching snapshot peer=1" not in nodes[4].output
    for command, status in (
        (["kv-client", f"--timeout={WAIT_S}", "--endpoints", endpoints, "put", "key", "value"], 0),
        (["kv-admin", "backup", endpoints, tmp_path / "backup"], 0),
        (["kv-client", "--timeout=0.5", "--endpoints", "n1.test:2379", "get", "key"], 3),
    ):
        arguments = [script_path(command[0]), *command[1:]]
        assert subprocess.run(arguments, env=os.environ | dns, timeout=WAIT_S, check=False).returncode == status

    # The name server is lost altogether. Node 3 still knows where node 2 is.
    nodes[2].stop()
    (tmp_path / "n2.test").touch()
    own = ("--listen-peer", nodes[2].peer_address, "--listen-client", nodes[2].client_address)
    nodes[2].restart(*own, **dns).wait_voting().put_test_key("without a name server")


def test_node_stops_while_it_waits_for_its_own_name(
    nodes: dict[int, Node], dns: dict[str, str], tmp_path: Path
) -> None:
    (own := tmp_path / "own.test").touch()
    nodes[1].start("--insecure", "--listen-client", named(nodes[1].client_address, "own"), **dns)
    block_until(lambda: "starting" in nodes[1].output and own.stat().st_size)
    nodes[1].stop()


def test_lost_name_does_not_keep_the_flags_from_being_read(
    nodes: dict[int, Node], dns: dict[str, str], tmp_path: Path
) -> None:
    """A list without this node's entry has its names resolved, to learn how the other nodes spell this host."""
    (tmp_path / "lost.test").touch()
    nodes[1].start("--id=1", "--listen-peer", nodes[1].peer_address, "--peers=2=lost.test:2380", **dns)
    nodes[1].wait_health_response("200", path="/livez")
    nodes[1].stop()
