"""However an operator starts several nodes, and whichever printed remedies it follows, one cluster forms at most.

Each machine gets a command line, which the real command reads. Whatever it prints is followed in turn, even if its
condition does not hold. All nodes that could start in this way then run the real bootstrap, in every combination.
"""

import itertools
import re
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

import pytest

from kvstore.cli import etcd, server
from kvstore.peers.bootstrap.initial_cluster import ClusterBootstrap, ClusterIdentity
from kvstore.server.config import addresses, peer_list
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.startup.founding import check_may_found
from kvstore.server.startup.refusals import refusal_to_start_empty
from tests.seeds import fresh

_REMEDIES_IN_A_ROW = 3
_ENTRY_FORMS = {
    server: (
        "{id}={address}",
        "{address}",
        "{address}",
        "http://{address}",
        "{host}",
        "node{id}={address}",
        "node{id}=http://{address}",
        "{id}@{address}",
        "{id}={host}",
    ),
    etcd: ("n{id}=http://{address}", "n{id}=http://{address}", "http://{address}"),
}


@dataclass(frozen=True)
class Machine:
    id: int
    ip: str
    port: int

    @property
    def address(self) -> str:
        return f"{self.ip}:{self.port}"


def look_up(machines: list[Machine], host: str) -> list[str]:
    """Resolve kv.test to all machines, and dbN.test to one."""
    names = {f"db{machine.id}.test": [machine.ip] for machine in machines}
    names |= {"kv.test": [machine.ip for machine in machines], "localhost": ["127.0.0.1", "::1"]}
    return names.get(host, [host])


def draw_machines(rng: Random) -> list[Machine]:
    numbers = list(range(1, rng.randint(2, 5) + 1))
    places = rng.choice((numbers, rng.sample(numbers, len(numbers))))
    if rng.random() < 0.3:
        return [Machine(number, "127.0.0.1", 5000 + place) for number, place in zip(numbers, places, strict=True)]
    return [Machine(number, f"127.0.0.{place}", 2380) for number, place in zip(numbers, places, strict=True)]


def draw_command(rng: Random, module: object, own: Machine, machines: list[Machine]) -> tuple[list[str], bool]:
    """Return a machine's arguments, and whether they ask for a single node."""
    others = [machine for machine in machines if machine != own]
    choices = {"all": machines, "own first": [own, *others], "others": others, "one other": others[:1], "own": [own]}
    who = rng.choice(
        [*choices, "all", "shared name", "shared name", "own id, shared name", "nobody", "nobody", "empty"]
    )
    form, hosts = rng.choice(_ENTRY_FORMS[module]), rng.choice(("{ip}", "{ip}", "db{id}.test"))
    listed = [(each.id, hosts.format(ip=each.ip, id=each.id), each.port) for each in choices.get(who, [])]
    if who == "shared name":
        listed = [(1, "kv.test", machines[0].port)]
    elif who == "own id, shared name":
        listed = [(own.id, "kv.test", own.port)]
    entries = [form.format(id=number, host=host, address=f"{host}:{port}") for number, host, port in listed]
    flag = "--peers" if module is server else "--initial-cluster"
    repeated = [word for entry in entries for word in (flag, entry)]
    spellings = ([flag, ",".join(entries)], repeated, 2 * repeated, [flag, *entries], [flag, " ".join(entries)])
    arguments = [] if who == "nobody" else list(rng.choice(spellings[:1] * 3 + spellings) if entries else spellings[0])
    nodes = [(number, {*look_up(machines, host)}) for number, host, _ in listed]
    lists_only_itself = "{id}" in form and nodes == [(own.id, {own.ip})]
    has_id, has_address = rng.random() < 0.8, rng.random() < 0.7
    if module is etcd:
        arguments += [f"--name=n{own.id}"] if has_id else []
        if has_address:
            arguments += [f"--{name}-peer-urls=http://{own.address}" for name in ("listen", "initial-advertise")]
    else:
        arguments += ["--insecure", *([f"--id={own.id}"] if has_id else [])]
        arguments += rng.choice(([], [], ["--auto-join", f"--data-dir=/nonexistent/{own.id}"]))
        if has_address:
            wildcard = f"--listen-peer=0.0.0.0:{own.port}"
            listen, advertise = f"--listen-peer={own.address}", f"--advertise-peer={own.address}"
            arguments += rng.choice(([listen], [listen], [listen, listen], [wildcard], [wildcard, advertise]))
    return arguments, lists_only_itself or (who == "nobody" and not has_address)


def advised_commands(arguments: list[str], error: str, own: Machine) -> Iterator[list[str]]:
    """Yield the commands in an error, and those that result from flags with values in its prose."""
    for command in re.findall(r"run: kv-server (.*)", error):
        yield shlex.split(command.replace("HOST:PORT", own.address))
    for flags in re.findall(r"pass (--name \S+ --initial-cluster \S+)", error):
        members = ("--initial-cluster", "n", "http")  # how that flag and its values begin
        yield [*(word for word in arguments if not word.startswith(members)), *flags.split()]
    for flags in re.findall(
        r"(?:--id \d+ )?--(?:peers|initial-cluster) \w+=[^ ]+:\d+", re.sub("run: .*|pass --name .*", "", error)
    ):
        yield [*arguments, *flags.split()]


@pytest.fixture
def follow(config_or_exit_status, capsys, monkeypatch) -> Callable[..., Iterator[ServerConfig]]:
    """Provide a function that yields every node that a command or its remedies start on an empty directory."""
    started: list[ServerConfig] = []

    def start(config: ServerConfig) -> None:
        if config.needs_data:
            raise refusal_to_start_empty(config)
        check_may_found(config)
        started.append(config)

    monkeypatch.setattr(server, "_run", start)
    monkeypatch.setattr(etcd, "serve", lambda config: config)
    monkeypatch.setattr(etcd, "run_node", start)

    def run(module, arguments: list[str], own: Machine, depth: int = 0) -> Iterator[ServerConfig]:
        for user in (addresses, peer_list):
            monkeypatch.setattr(user, "is_on_this_machine", lambda ip: ip == own.ip)
        status, error = config_or_exit_status(module.main, *arguments), capsys.readouterr().err
        if status == 0:
            yield started.pop()
        elif depth < _REMEDIES_IN_A_ROW:
            for command in advised_commands(arguments, error, own):
                for config in run(module, command, own, depth + 1):
                    assert len(config.peers) > 1, f"a remedy for {arguments} starts a cluster of one: {error}"
                    yield config

    return run


def bootstrap(configs: dict[Machine, ServerConfig], machines: list[Machine]) -> list[set[Machine]]:
    """Run the bootstrap, and return the machines of each cluster. A name with several addresses leads to each."""
    nodes = {
        machine: ClusterBootstrap(
            node_id=config.node_id,
            storage_id=bytes([machine.id]) * 16,
            peers={node_id: str(address) for node_id, address in config.peers.items()},
        )
        for machine, config in configs.items()
    }
    for _, (machine, node) in itertools.product(range(3), nodes.items()):
        for node_id, (callee, other) in itertools.product(node.other_nodes, nodes.items()):
            address = configs[machine].peers[node_id]
            if callee.port == address.port and callee.ip in look_up(machines, address.host):
                query = node.make_query()
                node.on_reply(node_id, query, other.handle_hello(query.request))
    clusters: dict[bytes, set[Machine]] = {}
    for machine, node in nodes.items():
        if isinstance(node.outcome, ClusterIdentity):
            clusters.setdefault(node.outcome.cluster_id, set()).add(machine)
    return list(clusters.values())


def check_seed(seed: int, follow: Callable[..., Iterator[ServerConfig]], monkeypatch: pytest.MonkeyPatch) -> bool:
    """Check one way to start the nodes, and return whether it can lead to a cluster of all of them."""
    rng = Random(seed)
    machines, module = draw_machines(rng), rng.choice((server, server, server, etcd))
    monkeypatch.setattr(addresses, "look_up", lambda host: look_up(machines, host))
    is_uniform, style = rng.random() < 0.7, rng.random()  # most operators make the same mistake on each machine
    commands = {own: draw_command(Random(style) if is_uniform else rng, module, own, machines) for own in machines}
    story = f"seed {seed}:\n" + "\n".join(shlex.join(arguments) for arguments, _ in commands.values())
    options = {
        own: {(config.node_id, *config.peers.items()): config for config in follow(module, arguments, own)}
        for own, (arguments, _) in commands.items()
    }
    running = [own for own in machines if options[own]]
    singles, is_complete = [{own} for own, (_, is_single) in commands.items() if is_single], False
    for configs in itertools.product(*(options[own].values() for own in running)):
        clusters = bootstrap(dict(zip(running, configs, strict=True)), machines)
        clusters = [cluster for cluster in clusters if cluster not in singles]
        assert len(clusters) <= 1, f"{len(clusters)} clusters at {story}"
        assert all(len(cluster) > 1 for cluster in clusters), f"a node runs alone at {story}"
        is_complete |= clusters == [set(machines)]
    return is_complete


@pytest.mark.long
@pytest.mark.parametrize("first_seed", [pytest.param(0, id="few"), fresh("generated")])
def test_at_most_one_cluster_forms(follow, monkeypatch, first_seed: int) -> None:
    seeds = range(first_seed, first_seed + 300)
    complete = sum(check_seed(seed, follow, monkeypatch) for seed in seeds)
    assert complete > len(seeds) / 10, "too few runs form a cluster to show anything"


@pytest.mark.slow
@pytest.mark.parametrize("places", [(1, 2, 3), (3, 1, 2), (10, 9, 2, 1, 3)])
@pytest.mark.parametrize("host", ["{ip}", "0.0.0.0"])
@pytest.mark.parametrize(
    ("module", "command"),
    [
        *(
            (server, f"--insecure --id={{id}} --listen-peer={{listener}} --peers {peers}")
            for peers in ("kv.test:2380", "http://kv.test:2380", "kv.test", "{id}=kv.test:2380", "1=kv.test:2380")
        ),
        (server, "--insecure --id=1 --listen-peer={listener} --peers 1=kv.test:2380"),
        (server, "--insecure --id={id} --peers {id}=kv.test:2380"),
        (etcd, "--name=n{id} --listen-peer-urls=http://{listener} --initial-cluster n{id}=http://kv.test:2380"),
    ],
)
def test_name_of_all_nodes_is_refused_with_their_list(follow, monkeypatch, *, module, command, host, places) -> None:
    machines = [Machine(number, f"127.0.0.{place}", 2380) for number, place in enumerate(places, 1)]
    configs = {}
    for own in machines:
        answer = Random(own.id).sample(machines, len(machines))  # a name server rotates the addresses
        monkeypatch.setattr(addresses, "look_up", lambda host, answer=answer: look_up(answer, host))
        arguments = command.format(id=own.id, listener=f"{host.format(ip=own.ip)}:{own.port}").split()
        (configs[own],) = follow(module, arguments, own)
    assert bootstrap(configs, machines) == [set(machines)]


@pytest.mark.parametrize("peers", ["node2=http://OWN", "2=http://OWN", "2:OWN", "2=OWN 2=OWN", "2=OWN;", "0=OWN"])
def test_misspelled_list_of_one_node_gets_no_remedy(follow, peers: str) -> None:
    own = Machine(0 if peers.startswith("0") else 2, "127.0.0.2", 2380)
    arguments = ["--insecure", f"--id={own.id}", "--peers", *peers.replace("OWN", own.address).split()]
    assert not list(follow(server, arguments, own))


def test_etcd_member_with_only_a_peer_listener_runs_alone_as_in_etcd(follow) -> None:
    own = Machine(1, "127.0.0.2", 2380)
    (config,) = follow(etcd, [f"--listen-peer-urls=http://{own.address}"], own)
    assert bootstrap({own: config}, [own]) == [{own}]


@pytest.mark.parametrize("data_dir", [(), ("--data-dir", "data")])
@pytest.mark.parametrize("flag", ["--auto-join", "--replace"])
def test_node_that_may_replace_itself_needs_an_absolute_directory(config_or_exit_status, capsys, flag, data_dir):
    flags = ("--id=1", "--peers=1=localhost:2380,2=localhost:2390", flag)
    assert config_or_exit_status(server.main, *flags, *data_dir) == 2
    error = capsys.readouterr().err
    assert "--data-dir" in error
    assert "run:" not in error, "this may be the wrong folder"
    assert config_or_exit_status(server.main, *flags, KV_DATA_DIR="/nonexistent/data").node_id == 1


@pytest.mark.parametrize("module", [server, etcd])
def test_url_is_not_taken_for_a_data_directory(config_or_exit_status, module) -> None:
    assert config_or_exit_status(module.main, "--data-dir=s3://bucket/data") == 2


def test_members_that_a_config_file_would_drop_are_refused(config_or_exit_status, tmp_path, capsys) -> None:
    (tmp_path / "etcd.yaml").write_text("name: a\ninitial-advertise-peer-urls: http://localhost:2380\ninitial-cluster:")
    assert len(config_or_exit_status(etcd.main, "--config-file=etcd.yaml").peers) == 1
    members = "a=http://localhost:2380,b=http://localhost:2390"
    assert config_or_exit_status(etcd.main, "--config-file=etcd.yaml", ETCD_INITIAL_CLUSTER=members) == 2
    assert "initial-cluster" in capsys.readouterr().err


def test_node_that_is_told_of_other_members_founds_no_cluster(follow) -> None:
    own = Machine(1, "127.0.0.1", 2380)
    assert not list(follow(server, ["--id=1", f"--peers=1={own.address}", "--peer-addresses=2=127.0.0.2:2380"], own))
