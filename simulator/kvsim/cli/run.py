"""`kv-sim run`: runs rounds of writes or a named scenario, and prints the message trace and a summary.

Both kinds of run are *scripts*: functions from the module `scenarios` that drive a `ScriptedCluster`.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

import click
from rich.markup import escape
from rich.table import Table

from kvsim import INVARIANTS, FaultKind, InvariantViolation
from kvsim.cli import common
from kvsim.cli.cluster import ScriptedCluster, config_for_readable_traces
from kvsim.cli.scenarios import SCENARIOS, Scenario, WriteRounds
from kvsim.diagrams.svg import render_svg
from kvsim.diagrams.text import TRACE_COLUMN_HEADINGS
from kvsim.event_text import label
from kvstore.system.options import SingleOption


@dataclass(frozen=True, slots=True)
class LogRow:
    """A chosen slot, with the ballot in which it was first chosen and the nodes that have decided it."""

    slot: int
    ballot: str
    value: str
    decided_by: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The result of a script. The field names are the keys of the JSON output.

    `invariant`, `detail`, `summary` and `last_events` describe a violation and are empty if there was none.
    """

    seed: int
    trace: tuple[str, ...]
    log: tuple[LogRow, ...]
    invariant: str
    detail: str
    summary: str
    last_events: str
    messages: dict[str, int]
    dropped_messages: dict[str, int]
    hidden_heartbeats: int
    faults: dict[str, int]
    checks: dict[str, int]
    acknowledged_writes: int
    leader_ballots: tuple[str, ...]
    simulated_s: float

    @property
    def ok(self) -> bool:
        """Whether all invariants held."""
        return not self.invariant

    @property
    def verdict(self) -> str:
        """A one-line summary."""
        if self.ok:
            checks = sum(self.checks.values())
            return f"all invariants held ({checks} checks); all running nodes have the same log and state"
        return f"{self.invariant} violated ({INVARIANTS[self.invariant]}): {self.detail}"


def run_script(cluster: ScriptedCluster, script: Callable[[ScriptedCluster], None]) -> RunResult:
    """Run `script` to its end or to the first invariant violation."""
    recording = cluster.recording
    world = cluster.world
    violation = None
    try:
        script(cluster)
        world.check_histories()  # checks what the clients observed, for example for linearizability
    except InvariantViolation as error:
        violation = error
    # The trace holds back its latest lines, because it may still have to add a message's effects to them. The run is
    # over, so write those lines now.
    cluster.trace.flush(final=True)

    return RunResult(
        seed=cluster.seed,
        trace=tuple(cluster.trace.lines),
        log=tuple(_log_rows(cluster)),
        invariant=violation.invariant if violation else "",
        detail=violation.detail if violation else "",
        summary=violation.summary if violation else "",
        last_events=str(violation) if violation else "",
        messages=dict(sorted(recording.sent_counts.items())),
        dropped_messages=dict(sorted(recording.drop_counts.items())),
        hidden_heartbeats=cluster.trace.hidden_heartbeats,
        faults=dict(Counter(sorted(span.kind for span in recording.faults))),
        checks=dict(world.invariant_tracker.checks),
        acknowledged_writes=sum(client.completed_operations for client in world.clients),
        leader_ballots=tuple(recording.leader_ballots),
        simulated_s=world.scheduler.now,
    )


def _log_rows(cluster: ScriptedCluster) -> Iterator[LogRow]:
    checker = cluster.world.consensus_checker
    for slot, value in sorted(checker.chosen.items()):
        # Show machine numbers rather than acceptor ids, because a node's acceptor id changes when its disk is replaced.
        acceptors = [acceptor for acceptor, log in checker.logs.items() if slot in log]
        decided_by = {checker.acceptor_log_checker.machine_of(acceptor) for acceptor in acceptors}
        ballot = cluster.recording.chosen_ballots.get(slot, "")
        yield LogRow(slot, str(ballot), label(value), tuple(sorted(decided_by)))


@click.command(
    epilog="""\b
Examples:
  kv-sim --nodes 5 --rounds 3               # three writes on five nodes
  kv-sim --proposers 2 --diagram duel.svg   # draw two competing proposers
  kv-sim --faults crash,loss --seed 7 -q    # inject faults; summary only
  kv-sim --scenario adoption                # run a tutorial scenario"""
)
@click.option("--nodes", type=click.IntRange(1, common.NODES_MAX), default=3, show_default=True, help="Cluster size.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=10, show_default=True, help="Rounds of writes.")
@click.option("--seed", type=int, help="Random seed. Defaults to 1, or to the scenario's own seed.")
@click.option(
    "--proposers",
    type=click.IntRange(1, common.NODES_MAX),
    default=1,
    show_default=True,
    help="Number of nodes that propose a write in each round. Two or more compete for leadership.",
)
@common.faults_option("none")
@click.option(
    "--scenario",
    cls=SingleOption,
    type=click.Choice(list(SCENARIOS)),
    help="Run a scripted scenario instead of rounds of writes.",
)
@click.option("--heartbeats", "show_idle_heartbeats", is_flag=True, help="Also print heartbeats that have no effect.")
@click.option(
    "--diagram",
    type=click.Path(path_type=Path, dir_okay=False, writable=True),
    metavar="FILE",
    help="Draw the run as a space-time diagram in FILE, which must end in .svg.",
)
@click.option("-q", "--quiet", is_flag=True, help="Omit the message trace.")
@common.output_option
@click.pass_context
def run(
    context: click.Context,
    *,
    nodes: int,
    rounds: int,
    seed: int | None,
    proposers: int,
    faults: tuple[FaultKind, ...],
    scenario: str | None,
    show_idle_heartbeats: bool,
    diagram: Path | None,
    quiet: bool,
    output: str,
) -> None:
    """Simulate a Paxos cluster and trace every message.

    The simulation runs in rounds. In each round, every proposer submits one write.

    Prints each message with its effect, then the decided log and a summary. The same options, seed and version always
    produce the same output. A ballot is written as a counter and a node id: 2.3 is node 3's ballot with the counter 2.
    """
    if proposers > nodes:
        raise click.BadParameter(f"{proposers} proposers exceed the cluster size of {nodes}", param_hint="--proposers")
    if diagram is not None:
        _check_diagram_path(diagram)

    if scenario is not None:
        _reject_options_of_rounds(context)
        selected = SCENARIOS[scenario]
        options = f"--scenario {scenario}"
    else:
        script = WriteRounds(rounds=rounds, proposers=proposers, faults=faults)
        selected = Scenario(script, config=config_for_readable_traces(nodes))
        options = f"--nodes {nodes} --rounds {rounds} --proposers {proposers} --faults {common.format_faults(faults)}"
    if seed is None:
        seed = selected.seed
    command = f"kv-sim run {options} --seed {seed}"

    echo = not quiet and output == "text"
    if echo:
        click.secho(TRACE_COLUMN_HEADINGS, bold=True)
    cluster = ScriptedCluster(seed, selected.config, echo=echo, show_idle_heartbeats=show_idle_heartbeats)
    result = run_script(cluster, selected.script)
    if echo:
        click.echo()

    if diagram is not None:
        diagram.write_text(render_svg(cluster.recording, command), encoding="utf-8")
    _print_result(result, command, output=output, quiet=quiet, has_random_faults=bool(faults))
    if not result.ok:
        context.exit(common.EXIT_FAILURE)


def _reject_options_of_rounds(context: click.Context) -> None:
    """Raise a usage error if an option that configures rounds of writes was given together with `--scenario`."""
    for name in ("nodes", "rounds", "proposers", "faults"):
        if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            raise click.UsageError(f"--{name} cannot be combined with --scenario")


def _check_diagram_path(diagram: Path) -> None:
    if diagram.suffix != ".svg":
        raise click.BadParameter(f"{diagram.name} must end in .svg", param_hint="--diagram")
    if not diagram.parent.is_dir():
        raise click.BadParameter(f"directory {diagram.parent} does not exist", param_hint="--diagram")


def _print_result(result: RunResult, command: str, *, output: str, quiet: bool, has_random_faults: bool) -> None:
    if output == "json":
        fields = {"command": command, "ok": result.ok, "verdict": result.verdict, **asdict(result)}
        if quiet:
            del fields["trace"]
        common.print_json(fields)
    elif result.ok:
        _print_summary(result, has_random_faults=has_random_faults)
    else:
        click.echo(f"{result.summary}\n\nTo reproduce: {command}")


def _print_summary(result: RunResult, *, has_random_faults: bool) -> None:
    table = Table("slot", "value", "chosen in ballot", "decided by nodes", title="Decided log", title_justify="left")
    for row in result.log:
        table.add_row(str(row.slot), escape(row.value), row.ballot, " ".join(map(str, row.decided_by)))

    console = common.make_console()
    console.print(table)
    console.print(f"\n[bold green]Verdict:[/] {escape(result.verdict)}")
    console.print(f"\nsimulated time: {result.simulated_s * 1000:.3f} ms, seed {result.seed}")
    console.print(f"messages sent: {_format_counts(result.messages)}")
    console.print(f"messages dropped: {_format_counts(result.dropped_messages)}")
    console.print(f"idle heartbeats not shown: {result.hidden_heartbeats}")
    console.print(f"leader ballots: {', '.join(result.leader_ballots) or 'none'}")
    if has_random_faults:
        console.print(f"random faults: {_format_counts(result.faults)}")
    console.print(f"writes acknowledged: {result.acknowledged_writes}")


def _format_counts(counts: dict[str, int]) -> str:
    breakdown = ", ".join(f"{name} {count}" for name, count in counts.items())
    return f"{sum(counts.values())} ({breakdown})" if counts else "0"
