"""Who hears whom: the graphs of a few nodes, their symmetries, and the shapes that broke other systems.

A lane (sender, to) carries messages one way. A node has a quorum where it has lanes both ways to a majority, itself
included. The named shapes are those of "Omni-Paxos: Breaking the Barriers of Partial Connectivity" (EuroSys 2023).

``kv-sim connectivity``: whoever has a quorum makes progress, in every graph of a few nodes.

A cluster in which all is well and node 1 leads is cut down to the graph, at once and without any notice to the nodes.
From then on a client writes at every node that has a quorum. The first answer must come within four election timeouts,
each counted as the longest randomized one. Where nobody has a quorum, nobody may be answered.
"""

import itertools
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import click
from rich.table import Table

from kvstore.paxos.types import NodeId
from kvstore.sim import InvariantViolation, WorldConfig
from kvstore.sim.cli.director import Stage
from kvstore.sim.cli.options import EXIT_BROKEN, in_order, plain_console, processes_by_default
from kvstore.sim.workloads.clients import probe

__all__ = [
    "NAMED",
    "Graph",
    "GraphResult",
    "all_graphs",
    "connectivity",
    "directed_graphs",
    "parse",
    "symmetric_graphs",
    "try_graph",
    "up_to_symmetry",
]


@dataclass(frozen=True, slots=True)
class Graph:
    """``leader`` leads when the links break; ``behind`` are cut off first and miss what is decided meanwhile."""

    nodes: int
    lanes: tuple[tuple[int, int], ...]
    leader: int = 1
    behind: tuple[int, ...] = ()
    name: str = ""

    def __str__(self) -> str:
        """``5:1-2,3>4`` has a link between 1 and 2, and a lane from 3 to 4."""
        kept = dict.fromkeys(self.lanes)
        parts = [f"{a}-{b}" for a, b in self.lanes if a < b and (b, a) in kept]
        parts += [f"{a}>{b}" for a, b in self.lanes if (b, a) not in kept]
        return f"{self.nodes}:{','.join(parts)}"

    @property
    def with_quorum(self) -> tuple[int, ...]:
        kept = dict.fromkeys(self.lanes)
        majority = self.nodes // 2 + 1
        return tuple(
            node
            for node in range(1, self.nodes + 1)
            if 1 + sum((node, peer) in kept and (peer, node) in kept for peer in range(1, self.nodes + 1)) >= majority
        )


def parse(text: str) -> Graph:
    """What ``str`` of a graph says. Raises ValueError."""
    size, _, links = text.partition(":")
    nodes = int(size)
    lanes: dict[tuple[int, int], None] = {}
    for link in filter(None, links.split(",")):
        one, sign, other = link.partition("-") if "-" in link else link.partition(">")
        a, b = int(one), int(other)
        if not sign or a == b or not (1 <= a <= nodes and 1 <= b <= nodes):
            raise ValueError(f"{link!r} is no link between two of {nodes} nodes")
        lanes[a, b] = None
        if sign == "-":
            lanes[b, a] = None
    return Graph(nodes, tuple(sorted(lanes)))


def symmetric_graphs(nodes: int) -> Iterator[Graph]:
    """All ways in which the links between ``nodes`` can be whole or cut."""
    links = list(itertools.combinations(range(1, nodes + 1), 2))
    for kept in itertools.product((False, True), repeat=len(links)):
        both = [lane for (a, b), is_kept in zip(links, kept, strict=True) if is_kept for lane in ((a, b), (b, a))]
        yield Graph(nodes, tuple(sorted(both)))


def directed_graphs(nodes: int) -> Iterator[Graph]:
    """All ways in which the lanes between ``nodes`` can be whole or cut."""
    lanes = list(itertools.permutations(range(1, nodes + 1), 2))
    for kept in itertools.product((False, True), repeat=len(lanes)):
        yield Graph(nodes, tuple(lane for lane, is_kept in zip(lanes, kept, strict=True) if is_kept))


def all_graphs() -> Iterator[Graph]:
    """The 1,024 symmetric ones of five nodes, and the 64 directed ones of three."""
    yield from symmetric_graphs(5)
    yield from directed_graphs(3)


def up_to_symmetry(graphs: Iterator[Graph]) -> Iterator[Graph]:
    """The first of each class whose members differ only in how the nodes that did not lead are numbered."""
    seen: dict[tuple[int, tuple[tuple[int, int], ...]], None] = {}
    for graph in graphs:
        key = (graph.nodes, _canonical(graph))
        if key not in seen:
            seen[key] = None
            yield graph


def _canonical(graph: Graph) -> tuple[tuple[int, int], ...]:
    others = [node for node in range(1, graph.nodes + 1) if node != graph.leader]
    forms = []
    for order in itertools.permutations(others):
        rename = {graph.leader: graph.leader, **dict(zip(others, order, strict=True))}
        forms.append(tuple(sorted((rename[a], rename[b]) for a, b in graph.lanes)))
    return min(forms)


def _links(nodes: int, *links: tuple[int, int], name: str, behind: tuple[int, ...] = ()) -> Graph:
    lanes = tuple(sorted(lane for a, b in links for lane in ((a, b), (b, a))))
    return Graph(nodes, lanes, behind=behind, name=name)


NAMED: Final = {
    graph.name: graph
    for graph in (
        # Everybody reaches node 2 and nobody else: the leader, 1, has lost its quorum and still hears somebody.
        _links(5, (1, 2), (2, 3), (2, 4), (2, 5), name="quorum-loss"),
        # The leader is gone, and the only one that can be elected is the one whose log is behind.
        _links(5, (2, 3), (2, 4), (2, 5), name="constrained-election", behind=(2,)),
        # The ends of a chain do not hear each other, and one of them leads: it must not be deposed for ever and again.
        _links(3, (1, 2), (2, 3), name="chained"),
    )
}


_CONFIG = {"heartbeat_s": 0.1, "election_timeout_s": 0.5, "latency_s": 0.001, "commit_s": 0.001}


@dataclass(frozen=True, slots=True)
class GraphResult:
    """``progress_s`` is None where no client was answered; ``mistake`` says what should not be, or is empty."""

    graph: Graph
    progress_s: float | None
    bound_s: float
    leader_changes: int
    mistake: str


def try_graph(job: tuple[Graph, int]) -> GraphResult:
    graph, seed = job
    stage = Stage(seed, WorldConfig(nodes=graph.nodes, **_CONFIG))  # type: ignore[arg-type]
    world = stage.world
    bound_s = world.config.liveness_bound_s
    with_quorum = graph.with_quorum
    mistake = ""
    progress_s: float | None = None
    led = 0
    try:
        stage.start_with_leader(graph.leader)
        _let_fall_behind(stage, graph)
        led = len(stage.recorder.leader_ballots)
        world.heal()
        world.connect_only(graph.lanes)
        cut_at = world.scheduler.now
        writers = with_quorum or tuple(range(1, graph.nodes + 1))
        if _is_answered(stage, "client", writers):
            progress_s = world.scheduler.now - cut_at
        if with_quorum and progress_s is None:
            mistake = f"no progress in {bound_s:g} s though {with_quorum} have a quorum"
        elif not with_quorum and progress_s is not None:
            mistake = "a client was answered though nobody has a quorum"
        elif progress_s is not None:
            # And it does not end, after a while of nothing but heartbeats.
            world.run_for(bound_s / 2)
            if not _is_answered(stage, "later", with_quorum):
                mistake = f"progress ended: no second answer in {bound_s:g} s though {with_quorum} have a quorum"
        world.check_histories()
    except InvariantViolation as broken:
        mistake = str(broken)
    return GraphResult(graph, progress_s, bound_s, len(stage.recorder.leader_ballots) - led, mistake)


def _let_fall_behind(stage: Stage, graph: Graph) -> None:
    """What ``graph.behind`` miss is decided while they are cut off."""
    if not graph.behind:
        return
    for node in graph.behind:
        stage.world.isolate(node)
    for number in range(3):
        client = stage.put("before", graph.leader, "k", f"before {number}")
        stage.until("the others decide without them", lambda: client.done)  # noqa: B023  called at once


def _is_answered(stage: Stage, name: str, nodes: tuple[int, ...]) -> bool:
    """Whether a client of one of ``nodes`` is answered in time. Each asks again after an election timeout of silence,
    since a write that was forwarded over a cut link is lost, and nobody can tell."""
    world = stage.world
    clients = []
    for node in nodes:
        client = world.client(f"{name}{node}")
        client.run(probe(client, NodeId(node), timeout_s=world.config.election_timeout_s))
        clients.append(client)
    return world.run_until(lambda: any(client.done for client in clients), within_s=world.config.liveness_bound_s)


class _GraphType(click.ParamType):  # type: ignore[type-arg]  # generic in newer versions only
    name = "graph"

    def convert(self, value: str | Graph, param: click.Parameter | None, ctx: click.Context | None) -> Graph:
        if isinstance(value, Graph):
            return value
        if value in NAMED:
            return NAMED[value]
        try:
            return parse(value)
        except ValueError as error:
            self.fail(f"{value!r}: {error}; known by name: {', '.join(NAMED)}; else like 5:1-2,2-3,4>5", param, ctx)


@click.command(
    epilog="""\b
Examples:
  kv-sim connectivity
      all 1,024 symmetric graphs of five nodes and all 64 directed ones of three
  kv-sim connectivity --reduced
      one of each class that differs only in the numbering of those who do not lead
  kv-sim connectivity --graph quorum-loss
  kv-sim connectivity --graph 5:1-2,2-3,2-4,4>5"""
)
@click.option("--graph", "chosen", type=_GraphType(), help="Only this one: a name, or its links.")
@click.option("--reduced", is_flag=True, help="Leave out what is the same by symmetry.")
@click.option("--seed", type=int, default=1, show_default=True, help="All chance comes from it.")
@click.option("--jobs", type=click.IntRange(min=1), help="How many processes.  [default: one for each CPU]")
@click.pass_context
def connectivity(context: click.Context, *, chosen: Graph | None, reduced: bool, seed: int, jobs: int | None) -> None:
    """Cut a cluster down to every graph of a few nodes: where a node has a quorum, there must be progress."""
    began = time.monotonic()
    results: list[GraphResult] = []
    work = ((graph, seed) for graph in _graphs(chosen, reduced=reduced))
    for result in in_order(try_graph, work, processes=1 if chosen else jobs or processes_by_default()):
        results.append(result)
        if result.mistake:
            break
    _show(results, wall_s=time.monotonic() - began)
    last = results[-1]
    if last.mistake:
        name = last.graph.name or str(last.graph)
        click.echo(f"\n{name}: {last.mistake}\n\nIt is replayed by: kv-sim connectivity --graph '{name}' --seed {seed}")
        context.exit(EXIT_BROKEN)


def _graphs(chosen: Graph | None, *, reduced: bool) -> Iterator[Graph]:
    if chosen is not None:
        yield chosen
        return
    yield from NAMED.values()
    yield from up_to_symmetry(all_graphs()) if reduced else all_graphs()


def _show(results: list[GraphResult], *, wall_s: float) -> None:
    console = plain_console()
    table = Table(
        "graph",
        "with quorum",
        "graphs",
        "with progress",
        "median wait",
        "longest wait",
        "changes",
        title="Waits for progress after the links broke, in election timeouts, and changes of leader at most",
        title_justify="left",
    )
    groups: dict[tuple[str, str], list[GraphResult]] = {}
    for result in results:
        graph = result.graph
        named = graph.name or ("directed" if graph.nodes == 3 and ">" in str(graph) else "symmetric")
        quorum = " ".join(map(str, graph.with_quorum)) if graph.name else str(len(graph.with_quorum))
        groups.setdefault((f"{named}, {graph.nodes} nodes", quorum), []).append(result)
    for (name, quorum), group in sorted(groups.items(), key=lambda entry: (not entry[1][0].graph.name, entry[0])):
        waits = [4 * r.progress_s / r.bound_s for r in group if r.progress_s is not None]
        table.add_row(
            name,
            quorum,
            f"{len(group):,}",
            f"{len(waits):,}",
            f"{statistics.median(waits):.2f}" if waits else "–",
            f"{max(waits):.2f}" if waits else "–",
            str(max(r.leader_changes for r in group)),
        )
    console.print(table)
    broken = sum(bool(result.mistake) for result in results)
    verdict = (
        "[bold red]one is wrong[/]" if broken else "[bold green]wherever a node has a quorum, there was progress[/]"
    )
    console.print(f"{len(results):,} graphs in {wall_s:.1f} s: {verdict}")
