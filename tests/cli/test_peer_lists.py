"""Every spelling of `--peers` gives all nodes the one right cluster, or is refused with a command that does."""

import itertools
import re
import shlex
from collections.abc import Callable, Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cli import server
from kvstore.server.config.server_config import ConfigError, ServerConfig

Members = Mapping[int, str]

LAYOUTS: dict[str, Callable[[int], str]] = {
    "consecutive": lambda node: f"localhost:{5000 + node}",
    "descending": lambda node: f"127.0.0.1:{5010 - node}",
    "standard": lambda node: f"127.0.0.1:{2370 + 10 * node}",
    "from the client port": lambda node: f"127.0.0.1:{2378 + node}",
    "hosts": lambda node: f"127.0.0.{node}:2380",
    "irregular": lambda node: f"127.0.0.1:{7000 + 3**node}",
}


def entries(members: Members, form: str, *, without: int = 0) -> list[str]:
    return [
        form.format(id=node, index=node - 1, name="-abcde"[node], address=address)
        for node, address in members.items()
        if node != without
    ]


def spellings(members: Members, node: int) -> dict[str, list[str]]:
    """Return the arguments that a user may give the node `node` of `members`."""
    own, result = members[node], {}
    for name, form in {"numbered": "{id}={address}", "unnumbered": "{address}"}.items():
        for who, listed in {"all": entries(members, form), "others": entries(members, form, without=node)}.items():
            if not listed:
                continue
            peers = ["--peers", ",".join(listed)]
            result[f"{name} {who}"] = peers
            result[f"{name} {who} repeated"] = [word for entry in listed for word in ("--peers", entry)]
            result[f"{name} {who} with spaces"] = ["--peers", *listed]
            result[f"{name} {who} with commas and spaces"] = ["--peers", *", ".join(listed).split()]
            result[f"{name} {who} in one quoted word"] = ["--peers", " ".join(listed)]
            result[f"{name} {who} listening"] = [*peers, "--listen-peer", own]
            result[f"{name} {who} advertising"] = [*peers, "--advertise-peer", own]
            if who == "others":
                result[f"{name} others by IP"] = [*peers, "--listen-peer", own.replace("localhost", "127.0.0.1")]
    for form in ("{id}=http://{address}", "http://{address}/", "node{id}={address}", "{name}={address}"):
        result[form] = [f"--peers={','.join(entries(members, form))}"]
    for form in ("{id}:{address}", "{id}@{address}"):
        result[form] = ["--peers", ";".join(entries(members, form))]
    result["own first"] = [
        "--peers",
        ",".join([own, *entries(members, "{address}", without=node)]),
        "--listen-peer",
        own,
    ]
    result = {name: ["--id", str(node), *arguments] for name, arguments in result.items()}
    return result | {"from 0": ["--id", str(node - 1), "--peers", ",".join(entries(members, "{index}={address}"))]}


def members_of(config: ServerConfig) -> Members:
    return {node: str(address) for node, address in config.peers.items()}


@pytest.fixture
def follow(config_or_exit_status, capsys, monkeypatch) -> Callable[..., list[ServerConfig]]:
    """Provide a function that returns the configuration of a command or, if it is refused, those of its corrections."""
    configs: list[ServerConfig] = []
    monkeypatch.setattr(server, "_run", configs.append)  # an event loop for each of these commands would take too long

    def run(arguments: list[str], *, own: str) -> list[ServerConfig]:
        if config_or_exit_status(server.main, *arguments) == 0:
            return [configs.pop()]
        error = capsys.readouterr().err
        commands = re.findall(r"run: kv-server (.*)", error)
        assert commands or "even if there is only one" in error, f"{shlex.join(arguments)}: {error}"
        # A user passes over the command that asks for this node's address if the list has it already.
        commands = [each.replace("HOST:PORT", own) for each in commands if not ("HOST:PORT" in each and own in each)]
        return [config for command in commands for config in run(shlex.split(command), own=own)]

    return run


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_spelling_leads_to_the_right_cluster(follow, layout: str, size: int) -> None:
    members = {node: LAYOUTS[layout](node) for node in range(1, size + 1)}
    ports_by_node: dict[int, set[tuple[str, int]]] = {node: set() for node in members}
    for node, own in members.items():
        for name, arguments in spellings(members, node).items():
            configs = follow(arguments, own=own)
            right = [config for config in configs if (config.node_id, members_of(config)) == (node, members)]
            if size == 1 and not name.startswith("numbered"):
                assert not right, f"{name}: only a valid list says that a node is meant to run alone"
                continue
            if layout == "irregular" and size < 5 and "others" in name and not right:
                continue  # any two ports look like a pattern; the remedy states its guess as a condition
            assert right, f"{name}: {shlex.join(arguments)} leads to {list(map(members_of, configs))}"
            for address in (right[0].listen_client, right[0].listen_peer):
                ports_by_node[node].add((address.host.replace("localhost", "127.0.0.1"), address.port))
    assert len(set().union(*ports_by_node.values())) == 2 * size, "each node has two ports of its own"


@pytest.mark.slow
@given(st.data())
def test_no_mix_of_lists_forms_a_wrong_cluster(data: st.DataObject) -> None:
    """Each node lists all nodes or the others, in any order and with or without ids."""
    layout = data.draw(st.sampled_from(list(LAYOUTS.values())))
    members = {node: layout(node) for node in range(1, data.draw(st.integers(2, 6)) + 1)}
    started = {}
    for node, own in members.items():
        form = data.draw(st.sampled_from(["{id}={address}", "{address}"]))
        listed = [form.format(id=other, address=members[other]) for other in members if other != node]
        if data.draw(st.booleans()):
            listed.insert(node - 1, form.format(id=node, address=own))
        peers = ",".join(data.draw(st.just(listed) | st.permutations(listed)))
        listen = data.draw(st.sampled_from([None, own, f"0.0.0.0:{own.rpartition(':')[2]}"]))
        try:
            started[node] = members_of(ServerConfig.build(id=node, peers=peers, listen_peer=listen))
        except ConfigError:
            continue
    for listed in started.values():
        if all(started.get(node) == listed for node in listed):  # what a bootstrap needs
            assert listed.keys() == members.keys()
            assert sorted(listed.values()) == sorted(members.values())


@pytest.mark.parametrize(
    ("peers", "client_ports"),
    [
        ("1=localhost:5001,2=localhost:5002,3=localhost:5003", [2379, 2389, 2399]),
        ("1=localhost:5001,2=127.0.0.1:5002,3=localhost:6000", [2379, 2389, 2399]),
        ("1=localhost:2379,2=localhost:2380,3=localhost:2381", [2389, 2399, 2409]),
        ("1=localhost:5001,2=localhost:5003,3=localhost:5005", [5000, 5002, 5004]),
        ("1=127.0.0.1:5001,2=127.0.0.2:5002,3=127.0.0.3:5003", [5000, 5001, 5002]),
    ],
)
def test_client_ports_change_only_if_they_would_collide(peers: str, client_ports: list[int]) -> None:
    assert [ServerConfig.build(id=node, peers=peers).listen_client.port for node in (1, 2, 3)] == client_ports


def test_no_order_of_repeated_flags_leaves_a_node_alone(follow) -> None:
    members = {node: f"localhost:{5000 + node}" for node in (1, 2, 3)}
    for order in itertools.permutations(entries(members, "--peers={id}={address}")):
        assert [members_of(config) for config in follow(["--id=3", *order], own=members[3])] == [members]
