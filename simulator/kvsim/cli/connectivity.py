"""`kv-sim connectivity`: checks liveness under every partial partition of a small cluster.

Each check starts a healthy cluster led by node 1, and then silently blocks all links that are not in a given graph. A
node is *quorum-connected* if it has links in both directions to a majority of the nodes, counting itself. If any node
is quorum-connected, a write must succeed within the recovery timeout. If no node is quorum-connected, no write may
succeed.

The recovery timeout is four times the maximum election timeout. Election timeouts are randomized, and the maximum is
twice the configured value.
"""

import itertools
import statistics
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

import click
from rich.table import Table

from kvsim import InvariantViolation, World, WorldConfig
from kvsim.cli import common
from kvsim.cli.cluster import ScriptedCluster
from kvsim.workloads.clients import write_until_success
from kvstore.system.options import SingleOption

_LEADER: Final = 1


@dataclass(frozen=True, slots=True)
class Graph:
    """A partial partition, described by the (sender, receiver) links that still work.

    `lagging_nodes` are made to miss some writes before the partition begins, so that their logs are outdated.
    """

    nodes: int
    links: tuple[tuple[int, int], ...]
    lagging_nodes: tuple[int, ...] = ()
    name: str = ""

    def __str__(self) -> str:
        parts = [f"{a}-{b}" for a, b in self.links if a < b and (b, a) in self.links]
        parts += [f"{a}>{b}" for a, b in self.links if (b, a) not in self.links]
        return f"{self.nodes}:{','.join(parts)}"

    @property
    def quorum_connected(self) -> tuple[int, ...]:
        """The nodes that have two-way links to a majority of the nodes, counting themselves."""
        peer_counts = Counter(a for a, b in self.links if (b, a) in self.links)
        peers_needed = self.nodes // 2  # a node counts towards its own majority
        return tuple(node for node in range(1, self.nodes + 1) if peer_counts[node] >= peers_needed)


def parse_graph(text: str) -> Graph:
    """Parse a graph such as `5:1-2,3>4`: five nodes, a two-way link between 1 and 2, and a one-way link from 3 to 4.

    Raises:
        ValueError: If `text` is malformed.
    """
    size, _, parts = text.partition(":")
    nodes = int(size)
    if not 1 <= nodes <= common.NODES_MAX:
        raise ValueError(f"cluster size {nodes} must be from 1 to {common.NODES_MAX}")

    links = set()
    for part in filter(None, parts.split(",")):
        sender, separator, receiver = part.partition("-" if "-" in part else ">")
        a = int(sender)
        b = int(receiver)
        both_exist = 1 <= a <= nodes and 1 <= b <= nodes
        if a == b or not both_exist:
            raise ValueError(f"link {part!r} must join two different nodes from 1 to {nodes}")
        links.add((a, b))
        if separator == "-":
            links.add((b, a))
    return Graph(nodes, tuple(sorted(links)))


# The three scenarios of "Omni-Paxos: Breaking the Barriers of Partial Connectivity" (EuroSys 2023).
NAMED_GRAPHS: Final = {
    graph.name: graph
    for graph in (
        # The leader has lost its quorum, but still reaches the only quorum-connected node.
        replace(parse_graph("5:1-2,2-3,2-4,2-5"), name="quorum-loss"),
        # The leader is isolated, and the only quorum-connected node has an outdated log.
        replace(parse_graph("5:2-3,2-4,2-5"), name="constrained-election", lagging_nodes=(2,)),
        # The nodes at the two ends of a chain cannot reach each other. They must not keep taking the leadership from
        # each other.
        replace(parse_graph("3:1-2,2-3"), name="chained"),
    )
}


def generate_graphs() -> Iterator[Graph]:
    """Yield all 1,024 undirected graphs on five nodes and all 64 directed graphs on three."""
    two_way = [f"{a}-{b}" for a, b in itertools.combinations(range(1, 6), 2)]
    one_way = [f"{a}>{b}" for a, b in itertools.permutations(range(1, 4), 2)]
    for nodes, links in ((5, two_way), (3, one_way)):
        for mask in itertools.product((False, True), repeat=len(links)):
            working_links = ",".join(itertools.compress(links, mask))
            yield parse_graph(f"{nodes}:{working_links}")


def drop_isomorphic(graphs: Iterable[Graph]) -> list[Graph]:
    """Drop each graph that differs from an earlier graph only in the numbering of the followers."""
    classes: dict[object, Graph] = {}
    for graph in graphs:
        follower_orders = itertools.permutations(range(2, graph.nodes + 1))
        canonical_links = min(_renumber_links(graph, followers) for followers in follower_orders)
        classes.setdefault((graph.nodes, *canonical_links), graph)
    return list(classes.values())


def _renumber_links(graph: Graph, followers: tuple[int, ...]) -> list[tuple[int, int]]:
    """Renumber the followers, and return the sorted links. Node 2 becomes `followers[0]`, and so on."""
    new_ids = dict(enumerate((_LEADER, *followers), start=1))
    return sorted((new_ids[a], new_ids[b]) for a, b in graph.links)


@dataclass(frozen=True, slots=True)
class GraphResult:
    """The result for one graph.

    `time_to_first_write_s` is None if no write succeeded; `error` is empty if the check passed.
    """

    graph: Graph
    time_to_first_write_s: float | None
    recovery_timeout_s: float
    leader_changes: int
    error: str


def check_graph(graph: Graph, seed: int) -> GraphResult:
    """Partition a cluster as in `graph`, and check whether writes succeed.

    Writes must succeed if some node has two-way links to a majority of the nodes, counting itself. Otherwise no write
    may succeed.
    """
    config = WorldConfig(nodes=graph.nodes, election_timeout_s=0.5)
    cluster = ScriptedCluster(seed, config)
    world = cluster.world
    timeout_s = config.recovery_timeout_s
    quorum_nodes = graph.quorum_connected
    time_to_first_write_s = None
    setup_elections = 0
    error = ""
    try:
        cluster.start_with_leader(_LEADER)
        if graph.lagging_nodes:
            _write_while_isolated(cluster, graph.lagging_nodes)
        setup_elections = len(cluster.recording.leader_ballots)

        world.heal()
        world.connect_only(graph.links)
        partitioned_at = world.scheduler.now

        has_written = _try_write(world, "client", quorum_nodes or world.machine_ids)
        if has_written:
            time_to_first_write_s = world.scheduler.now - partitioned_at
            if not quorum_nodes:
                error = "a write succeeded although no node is quorum-connected"
            else:
                world.run_for(timeout_s / 2)  # The cluster must also stay available after an idle period.
                if not _try_write(world, "later", quorum_nodes):
                    error = f"the first write succeeded, but a second one timed out after {timeout_s:g} s"
        elif quorum_nodes:
            error = f"no progress in {timeout_s:g} s although nodes {quorum_nodes} are quorum-connected"
        world.check_histories()  # checks that what the clients observed is linearizable
    except InvariantViolation as violation:
        error = str(violation)

    leader_changes = len(cluster.recording.leader_ballots) - setup_elections
    return GraphResult(graph, time_to_first_write_s, timeout_s, leader_changes, error)


def _write_while_isolated(cluster: ScriptedCluster, isolated_nodes: tuple[int, ...]) -> None:
    """Make `isolated_nodes` lag, by cutting them off while the other nodes decide three writes."""
    for node in isolated_nodes:
        cluster.world.isolate(node)
    client_name = "before"
    for number in range(3):
        cluster.put(client_name, _LEADER, key="k", value=f"before {number}")
        cluster.wait_for("a write by the majority", cluster.clients_done)


def _try_write(world: World, client_prefix: str, nodes: Iterable[int]) -> bool:
    """Write through each of `nodes` and return whether any write succeeds within the recovery timeout."""
    clients = []
    for node in nodes:
        client = world.add_client(f"{client_prefix}{node}")
        # The client retries on timeout, because a write forwarded over a blocked link is lost silently.
        client.run(write_until_success(client, node, timeout_s=world.config.election_timeout_s))
        clients.append(client)
    return world.run_until(lambda: any(client.done for client in clients), within_s=world.config.recovery_timeout_s)


def _parse_graph_option(_context: click.Context, _parameter: click.Parameter, text: str | None) -> Graph | None:
    if text is None:
        return None
    try:
        return NAMED_GRAPHS.get(text) or parse_graph(text)
    except ValueError as error:
        raise click.BadParameter(f"{error}; use {', '.join(NAMED_GRAPHS)} or a graph like 5:1-2,2-3,4>5") from error


@click.command(
    epilog="""\b
Examples:
  kv-sim connectivity --reduced
  kv-sim connectivity --graph quorum-loss
  kv-sim connectivity --graph '5:1-2,2-3,2-4,4>5'"""
)
@click.option(
    "--graph",
    cls=SingleOption,
    callback=_parse_graph_option,
    metavar="GRAPH",
    help=f"Check only this graph. Give either a name ({', '.join(NAMED_GRAPHS)}), or a cluster size and the links "
    "that work. For example, '5:1-2,4>5' means five nodes, a two-way link between 1 and 2, and a one-way link "
    "from 4 to 5.",
)
@click.option("--reduced", is_flag=True, help="Skip graphs that differ only in the numbering of the followers.")
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed.")
@common.jobs_option
@click.pass_context
def connectivity(context: click.Context, *, graph: Graph | None, reduced: bool, seed: int, jobs: int) -> None:
    """Check liveness under every partial network partition.

    A partition is described by a graph of the links that still work. The command tries all 1,024 undirected graphs on
    five nodes and all 64 directed graphs on three nodes. Writes must succeed if and only if some node can exchange
    messages with a majority.
    """
    started_at = time.monotonic()
    if graph is not None:
        graphs = [graph]
        jobs = 1
    else:
        generated = drop_isomorphic(generate_graphs()) if reduced else generate_graphs()
        graphs = [*NAMED_GRAPHS.values(), *generated]

    results: list[GraphResult] = []
    for result in common.parallel_map(partial(check_graph, seed=seed), iter(graphs), processes=jobs):
        results.append(result)
        if result.error:
            break

    _print_table(results)
    last = results[-1]
    verdict = click.style("failed", fg="red") if last.error else click.style("all passed", fg="green")
    click.echo(f"{len(results):,} graphs in {time.monotonic() - started_at:.1f} s: {verdict}")
    if last.error:
        name = last.graph.name or str(last.graph)
        click.echo(f"\n{name}: {last.error}\n\nTo reproduce: kv-sim connectivity --graph '{name}' --seed {seed}")
        context.exit(common.EXIT_FAILURE)


class _RowKey(NamedTuple):
    """The properties shared by the graphs in one row of the table. Named graphs sort first."""

    is_unnamed: bool
    name: str
    quorum_nodes: int


def _row_key(graph: Graph) -> _RowKey:
    is_directed = any((b, a) not in graph.links for a, b in graph.links)
    kind = "directed" if is_directed else "undirected"
    name = f"{graph.name or kind}, {graph.nodes} nodes"
    return _RowKey(is_unnamed=not graph.name, name=name, quorum_nodes=len(graph.quorum_connected))


def _print_table(results: list[GraphResult]) -> None:
    groups: dict[_RowKey, list[GraphResult]] = {}
    for result in results:
        groups.setdefault(_row_key(result.graph), []).append(result)

    columns = ("graph", "quorum-connected nodes", "graphs", "writable", "median wait", "max wait", "max elections")
    table = Table(*columns, title="Wait for the first write, in maximum election timeouts", title_justify="left")
    for row, group in sorted(groups.items()):
        # Express each wait as a multiple of the maximum election timeout. The recovery timeout is four maximum election
        # timeouts, hence the factor 4.
        waits = [
            4 * result.time_to_first_write_s / result.recovery_timeout_s
            for result in group
            if result.time_to_first_write_s is not None
        ]
        table.add_row(
            row.name,
            str(row.quorum_nodes),
            f"{len(group):,}",
            f"{len(waits):,}",
            f"{statistics.median(waits):.2f}" if waits else "–",
            f"{max(waits):.2f}" if waits else "–",
            str(max(result.leader_changes for result in group)),
        )
    common.make_console().print(table)
