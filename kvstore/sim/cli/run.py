"""What a run amounts to once it is over: the decided log, the verdict, the counts; for rounds and scenarios alike.

What is shown when a run is over: the decided log, the verdict and the counts.

``kv-sim run``: rounds or a scenario, told as they happen.
"""

import json
import shlex
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import click
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from kvstore.sim import INVARIANTS, FaultKind, InvariantViolation
from kvstore.sim.cli.director import HEADING, Stage, teaching_config
from kvstore.sim.cli.options import EXIT_BROKEN, FAULTS, plain_console, version
from kvstore.sim.cli.scenarios import SCENARIOS, Rounds
from kvstore.sim.diagrams.labels import format_value
from kvstore.sim.diagrams.mermaid import render_mermaid
from kvstore.sim.diagrams.recording import Recorder
from kvstore.sim.diagrams.svg import render_html, render_svg

__all__ = ["LogRow", "Outcome", "play", "run", "show"]


@dataclass(frozen=True, slots=True)
class LogRow:
    """``ballot`` is where a quorum first had the value; ``decided_by`` who knows it."""

    slot: int
    ballot: str
    value: str
    decided_by: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """``law`` and ``detail`` are empty where all laws held; ``story`` is without colours."""

    seed: int
    story: tuple[str, ...]
    log: tuple[LogRow, ...]
    law: str
    detail: str
    last_events: str
    messages: dict[str, int]
    lost: dict[str, int]
    heartbeats_untold: int
    faults: dict[str, int]
    checked: dict[str, int]
    answered: int
    leader_ballots: tuple[str, ...]
    simulated_s: float

    @property
    def ok(self) -> bool:
        return not self.law

    @property
    def verdict(self) -> str:
        if self.ok:
            checks = sum(self.checked.values())
            return f"all laws held ({checks} checks); every node has the same log and the same state"
        return f"{self.law} is broken ({INVARIANTS[self.law]}): {self.detail}"

    def as_json(self) -> dict[str, object]:
        return {"ok": self.ok, "verdict": self.verdict, **asdict(self)}


def play(stage: Stage, acts: Callable[[Stage], None], *, story: list[str]) -> Outcome:
    """Plays to the end, or to the first law that is broken. ``story`` is where the stage's lines were put."""
    broken: InvariantViolation | None = None
    try:
        acts(stage)
        stage.world.check_histories()
    except InvariantViolation as error:
        broken = error
    stage.story.finish()
    recorder, world = stage.recorder, stage.world
    faults: dict[str, int] = {}
    for span in recorder.faults:
        faults[span.kind] = faults.get(span.kind, 0) + 1
    return Outcome(
        seed=stage.seed,
        story=tuple(story),
        log=_log(stage),
        law=broken.invariant if broken else "",
        detail=broken.detail if broken else "",
        last_events=str(broken) if broken else "",
        messages=dict(sorted(recorder.sent_counts.items())),
        lost=dict(sorted(recorder.drop_counts.items())),
        heartbeats_untold=stage.story.heartbeats_untold,
        faults=dict(sorted(faults.items())),
        checked=dict(world.tracker.checks),
        answered=sum(client.completed for client in world.clients),
        leader_ballots=tuple(recorder.leader_ballots),
        simulated_s=world.scheduler.now,
    )


def _log(stage: Stage) -> tuple[LogRow, ...]:
    consensus = stage.world.consensus
    return tuple(
        LogRow(
            slot=slot,
            ballot=str(stage.recorder.chosen_ballots.get(slot, "")),
            value=format_value(consensus.chosen[slot]),
            decided_by=tuple(node for node, log in consensus.logs.items() if slot in log),
        )
        for slot in sorted(consensus.chosen)
    )


def show(outcome: Outcome, console: Console) -> None:
    console.print(_log_table(outcome))
    color = "green" if outcome.ok else "red"
    console.print(f"\n[bold {color}]Verdict:[/] {escape(outcome.verdict)}")
    sent = sum(outcome.messages.values())
    console.print(f"\n{outcome.simulated_s * 1000:.3f} ms of simulated time, seed {outcome.seed}")
    console.print(f"{sent} messages: {_counts(outcome.messages)}")
    if outcome.lost:
        console.print(f"{sum(outcome.lost.values())} of them never arrived: {_counts(outcome.lost)}")
    if outcome.heartbeats_untold:
        console.print(f"{outcome.heartbeats_untold} heartbeats and replies caused nothing and are not told")
    console.print(f"ballots that came to lead: {', '.join(outcome.leader_ballots) or 'none'}")
    console.print(f"faults: {_counts(outcome.faults) or 'none'}")
    console.print(f"writes answered: {outcome.answered}")


def _log_table(outcome: Outcome) -> Table:
    table = Table(
        "slot", "value", "chosen in ballot", "decided by nodes", title="The decided log", title_justify="left"
    )
    for row in outcome.log:
        table.add_row(str(row.slot), escape(row.value), row.ballot, " ".join(map(str, row.decided_by)))
    return table


def _counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{name} {count}" for name, count in counts.items())


NODES_MAX: Final = 9
DIAGRAMS: Final[dict[str, Callable[[Recorder, str], str]]] = {
    ".mmd": lambda recorder, _title: render_mermaid(recorder),
    ".svg": render_svg,
    ".html": render_html,
}


def _check_diagram(_context: click.Context, _parameter: click.Parameter, path: Path | None) -> Path | None:
    if path is not None and path.suffix not in DIAGRAMS:
        raise click.BadParameter(f"{path.name} is none of {', '.join('*' + suffix for suffix in DIAGRAMS)}")
    return path


@click.command(
    epilog="""\b
Examples:
  kv-sim --nodes 5 --rounds 3
      five nodes, three values, nothing goes wrong
  kv-sim --proposers 2 --rounds 2 --diagram duel.html
      two nodes try to lead in every round; a picture for the browser
  kv-sim --faults all --seed 7
      with every fault that the simulator knows
  kv-sim --faults crash,loss --quiet
      with some of them; only the outcome
  kv-sim --scenario adoption --diagram adoption.svg
      one of the stories of docs/learn-paxos.md"""
)
@click.option("--nodes", type=click.IntRange(1, NODES_MAX), default=3, show_default=True, help="How many nodes.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=10, show_default=True, help="How many rounds.")
@click.option("--seed", type=int, help="All chance comes from it.  [default: 1, or the scenario's own]")
@click.option(
    "--proposers",
    type=click.IntRange(1, NODES_MAX),
    default=1,
    show_default=True,
    help="How many nodes have a value in each round. From 2 on they duel for the leadership.",
)
@click.option(
    "--faults", type=FAULTS, default="none", metavar="none|all|LIST", show_default=True, help="What may go wrong."
)
@click.option("--scenario", type=click.Choice(list(SCENARIOS)), help="A story with a plot, instead of rounds.")
@click.option("--heartbeats", is_flag=True, help="Tell of the heartbeats that cause nothing, too.")
@click.option(
    "--diagram",
    type=click.Path(path_type=Path, dir_okay=False, writable=True),
    callback=_check_diagram,
    metavar="FILE",
    help="Draw it: *.mmd (Mermaid), *.svg or *.html.",
)
@click.option("-q", "--quiet", is_flag=True, help="Only the outcome.")
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", show_default=True)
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
    heartbeats: bool,
    diagram: Path | None,
    quiet: bool,
    output: str,
) -> None:
    """Play rounds of the protocol and tell the story: a line a message, and what it caused.

    Then the decided log, a verdict, and a summary. The same seed and version give the same story, byte for byte.
    The status is 0 where all went well, 1 where a law of docs/protocol.md was broken, 2 for wrong usage.
    """
    if proposers > nodes:
        raise click.BadParameter(
            f"{proposers} proposers need as many nodes; there are {nodes}", param_hint="--proposers"
        )
    if scenario is not None:
        for name in ("nodes", "rounds", "proposers", "faults"):
            if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
                raise click.UsageError(f"a scenario has its own {name}: leave --{name} out")
        plot = SCENARIOS[scenario]
        nodes, act, title = plot.nodes, plot.act, f"kv-sim run --scenario {scenario}"
        seed = plot.seed if seed is None else seed
    else:
        seed = 1 if seed is None else seed
        act = Rounds(rounds=rounds, proposers=proposers, kinds=faults)
        title = f"kv-sim run --nodes {nodes} --rounds {rounds} --proposers {proposers}"
        if faults:
            title += " --faults " + ",".join(shlex.quote(kind.value.replace(" ", "-")) for kind in faults)
    title += f" --seed {seed}"
    story: list[str] = []
    aloud = not quiet and output == "text"

    def tell(line: str) -> None:
        story.append(click.unstyle(line))
        if aloud:
            click.echo(line)

    stage = Stage(seed, teaching_config(nodes), tell=tell, heartbeats=heartbeats)
    if aloud:
        click.echo(click.style(HEADING, bold=True))
    outcome = play(stage, act, story=story)
    if diagram is not None:
        diagram.write_text(DIAGRAMS[diagram.suffix](stage.recorder, title), encoding="utf-8")
    _tell_outcome(outcome, title, output=output, quiet=quiet)
    if not outcome.ok:
        context.exit(EXIT_BROKEN)


def _tell_outcome(outcome: Outcome, title: str, *, output: str, quiet: bool) -> None:
    if output == "json":
        found = {"version": version(), "command": title, **outcome.as_json()}
        if quiet:
            del found["story"]
        click.echo(json.dumps(found, ensure_ascii=False, indent=2))
        return
    console: Console = plain_console()
    if not quiet:
        console.print()
    show(outcome, console)
    if not outcome.ok:
        click.echo(outcome.last_events)
        click.echo(f"\nIt is replayed by: {title}")
