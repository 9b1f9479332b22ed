"""`kv-sim check`: runs many seeds with random faults in search of an invariant violation.

A passing run proves nothing about faults that never occurred or invariants that were never checked. The report
therefore shows how often each fault fired and how often each invariant was checked. A failing seed can be reduced to a
minimal set of faults.
"""

import math
import shlex
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Final

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn
from rich.table import Column, Table

from kvsim import INVARIANTS, FaultKind, InvariantViolation, Report, Simulation, SimulationConfig
from kvsim.checkers.membership import MEMBERSHIP_CHANGE_KINDS
from kvsim.cli import common
from kvsim.diagrams.recording import Recording
from kvsim.diagrams.text import TRACE_COLUMN_HEADINGS, trace_slot
from kvstore.paxos.types import Slot
from kvstore.system.options import ListOption

# Assertions run inside the code under test, where the simulator cannot count them.
_UNCOUNTED_INVARIANT: Final = "Assertions"


@dataclass(frozen=True, slots=True)
class _Job:
    """The options of one simulation.

    Attributes:
        nodes: The cluster sizes, from which the seed picks one.
        faults: The kinds of fault from which the seed draws the fault plan.
        fault_ids: The ids of the faults in that plan that are injected, or None to inject the whole plan.
    """

    seed: int
    nodes: tuple[int, ...]
    faults: tuple[FaultKind, ...]
    fault_ids: tuple[int, ...] | None
    membership_profile: bool

    def draw_config(self) -> SimulationConfig:
        """Draw the configuration from the seed, and keep only the selected faults in its plan."""
        config = SimulationConfig.from_seed(
            self.seed, nodes=self.nodes, kinds=self.faults, membership_profile=self.membership_profile
        )
        if self.fault_ids is None:
            return config
        return replace(config, plan=tuple(fault for fault in config.plan if fault.id in self.fault_ids))

    def format_command(self) -> str:
        """Return the command line that repeats this simulation."""
        nodes = ",".join(map(str, self.nodes))
        faults = common.format_faults(self.faults)
        plan = ""
        if self.fault_ids is not None:
            ids = ",".join(map(str, self.fault_ids))
            plan = f" --plan {shlex.quote(ids)}"
        profile = " --profile membership" if self.membership_profile else ""
        return f"kv-sim check{profile} --nodes {nodes} --faults {faults} --from {self.seed} --seeds 1{plan}"


@dataclass(frozen=True, slots=True)
class _Failure:
    """An invariant violation in a form that a worker process can send to the main process."""

    job: _Job
    invariant: str
    at: float
    detail: str
    last_events: str
    summary: str
    slot: Slot | None

    def json_fields(self) -> dict[str, object]:
        return {
            "seed": self.job.seed,
            "invariant": self.invariant,
            "detail": self.detail,
            "last_events": self.last_events,
            "replay": self.job.format_command(),
        }


@dataclass(frozen=True, slots=True)
class _Coverage:
    """Totals and per-seed medians over the passing seeds. The field names are keys of the JSON output."""

    seeds: int
    events: int
    faults: dict[str, int]
    checks: dict[str, int]
    changes: dict[str, int]  # membership changes, by kind
    medians: dict[str, float]


def _parse_numbers(
    _context: click.Context, _parameter: click.Parameter, text: str | None, *, maximum: int
) -> tuple[int, ...] | None:
    """Parse an option's comma-separated integers, each from 1 to `maximum`. Return None if the option is absent."""
    if text is None:
        return None
    parts = text.split(",") if text else []
    if not all(part.strip().isdecimal() and 1 <= int(part) <= maximum for part in parts):
        raise click.BadParameter(f"{text!r} is not a comma-separated list of integers from 1 to {maximum}")
    return tuple(map(int, parts))


@click.command(
    epilog="""\b
Examples:
  kv-sim check --seeds 5000 --fired-min 100      # also require fault coverage
  kv-sim check --from 4711 --seeds 1 --minimize  # reduce a failing seed
  kv-sim check --profile membership --nodes 4,5  # joins, removals, replacements
  kv-sim check --faults crash,power-loss --nodes 3"""
)
@click.option("--seeds", type=click.IntRange(min=1), default=1000, show_default=True, help="Number of seeds to run.")
@click.option("--from", "first_seed", type=int, default=1, show_default=True, help="First seed.")
@common.jobs_option
@click.option(
    "--profile",
    type=click.Choice(["general", "membership"]),
    default="general",
    show_default=True,
    help="Kind of run. Membership runs are short, with few client operations and many membership changes.",
)
@click.option(
    "--nodes",
    cls=ListOption,
    callback=partial(_parse_numbers, maximum=common.NODES_MAX),
    default="3,5,5,7",
    show_default=True,
    metavar="LIST",
    help="Comma-separated cluster sizes. Each seed picks one entry at random.",
)
@common.faults_option("all")
@click.option(
    "--plan",
    cls=ListOption,
    callback=partial(_parse_numbers, maximum=1_000_000),
    metavar="LIST",
    help="Inject only the faults with these ids, such as 2,5,11. The faults that a seed generates are numbered from 1. "
    "--minimize prints such a list.",
)
@click.option(
    "--fired-min",
    type=click.IntRange(min=0),
    default=0,
    help="Fail unless each selected kind of fault occurred at least this many times over all seeds, and each "
    "invariant was checked at least once. The default, 0, disables both requirements.",
)
@click.option("--minimize", "shrink", is_flag=True, help="Find a minimal set of faults that still causes a failure.")
@common.output_option
@click.pass_context
def check(
    context: click.Context,
    *,
    seeds: int,
    first_seed: int,
    jobs: int,
    profile: str,
    nodes: tuple[int, ...],
    faults: tuple[FaultKind, ...],
    plan: tuple[int, ...] | None,
    fired_min: int,
    shrink: bool,
    output: str,
) -> None:
    """Search for invariant violations under random faults.

    Runs one simulation per seed and stops at the first violation. The report shows the seed, the violated invariant and
    the events that led to the violation. It also gives a command that reproduces the failure.
    """
    if not nodes:
        raise click.BadParameter("give at least one cluster size", param_hint="--nodes")

    started_at = time.monotonic()
    first_job = _Job(first_seed, nodes, faults, plan, membership_profile=profile == "membership")
    reports, failure, cpu_s = _run_seeds(first_job, seeds, processes=min(jobs, seeds))
    coverage = _summarize(reports, faults)
    gaps = _find_coverage_gaps(coverage, fired_min) if fired_min and not failure else []
    ok = not failure and not gaps
    if failure and shrink:
        failure = _shrink(failure)

    if output == "json":
        fields = {"ok": ok, **asdict(coverage), "coverage_gaps": gaps}
        if failure:
            fields["failure"] = failure.json_fields()
        common.print_json(fields)
    elif failure:
        _print_failure(failure)
    else:
        _print_coverage(coverage, wall_s=time.monotonic() - started_at, cpu_s=cpu_s)
        for gap in gaps:
            click.echo(f"insufficient coverage: {gap}")
        if ok:
            click.secho("All invariants held.", fg="green", bold=True)
    if not ok:
        context.exit(common.EXIT_FAILURE)


def _run_seeds(first: _Job, count: int, *, processes: int) -> tuple[list[Report], _Failure | None, float]:
    """Run up to `count` consecutive seeds, and stop at the first failure.

    Returns:
        The reports of the seeds that passed, the failure or None, and the CPU seconds used.
    """
    started_at = time.monotonic()
    total_cpu_s = 0.0
    reports: list[Report] = []
    jobs = (replace(first, seed=first.seed + offset) for offset in range(count))
    columns = (BarColumn(), MofNCompleteColumn(), "{task.description}", TimeRemainingColumn())
    with (
        closing(common.parallel_map(_run_job, jobs, processes=processes)) as results,
        Progress(*columns, console=Console(stderr=True), transient=True) as progress,
    ):
        task = progress.add_task("seeds", total=count)
        for result, cpu_s in results:
            total_cpu_s += cpu_s
            if isinstance(result, _Failure):
                return reports, result, total_cpu_s
            reports.append(result)
            rate = len(reports) / (time.monotonic() - started_at)
            progress.update(task, advance=1, description=f"{rate:.1f} seeds/s")
    return reports, None, total_cpu_s


def _run_job(job: _Job) -> tuple[Report | _Failure, float]:
    """Run one simulation. Return its report or failure, and the CPU seconds used."""
    started_at = time.process_time()
    try:
        result: Report | _Failure = Simulation(job.seed, job.draw_config()).run()
    except InvariantViolation as violation:
        result = _Failure(
            job, violation.invariant, violation.at, violation.detail, str(violation), violation.summary, violation.slot
        )
    return result, time.process_time() - started_at


def _shrink(failure: _Failure) -> _Failure:
    """Return a failure of the same invariant, in a run from which as many faults as possible have been removed."""
    # Faults scheduled after the violation cannot have contributed to it.
    fault_ids = tuple(fault.id for fault in failure.job.draw_config().plan if fault.at <= failure.at)
    job = replace(failure.job, fault_ids=fault_ids)
    failures = {fault_ids: replace(failure, job=job)}

    def fails(plan: tuple[int, ...]) -> bool:
        result, _ = _run_job(replace(failure.job, fault_ids=plan))
        if isinstance(result, _Failure) and result.invariant == failure.invariant:
            failures[plan] = result
        return plan in failures

    return failures[minimize(fault_ids, fails)]


def minimize(fault_ids: Sequence[int], fails: Callable[[tuple[int, ...]], bool]) -> tuple[int, ...]:
    """Return a minimal subset of `fault_ids` for which `fails` returns True.

    Minimal means that the run passes if any one fault is removed from the subset. The algorithm is delta debugging
    (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002).
    """
    if fails(()):
        return ()
    current = tuple(fault_ids)
    parts = 2
    while len(current) > 1:
        size = math.ceil(len(current) / parts)
        chunks = [current[start : start + size] for start in range(0, len(current), size)]
        complements = [tuple(number for number in current if number not in chunk) for chunk in chunks]
        # With two parts, each chunk is the complement of the other chunk, so the complements need not be tried.
        candidates = chunks + complements if parts > 2 else chunks

        smaller = next(filter(fails, candidates), None)
        if smaller is not None:
            parts = 2 if smaller in chunks else max(parts - 1, 2)
            current = smaller
        elif parts < len(current):
            parts = min(2 * parts, len(current))
        else:
            break
    return current


def _summarize(reports: list[Report], faults: tuple[FaultKind, ...]) -> _Coverage:
    samples: dict[str, list[float]] = {
        "events": [report.events for report in reports],
        "client operations": [report.operations for report in reports],
        "faults": [sum(report.faults.values()) for report in reports],
        "leader changes": [report.leader_changes for report in reports],
        "membership changes": [sum(report.membership_changes.values()) for report in reports],
        "slots decided": [report.decided_slots for report in reports],
        "simulated seconds": [report.simulated_s for report in reports],
        "seconds to recover after faults end": [report.recovery_s for report in reports],
    }
    return _Coverage(
        seeds=len(reports),
        events=sum(report.events for report in reports),
        faults={common.FAULT_NAMES[kind]: sum(report.faults.get(kind, 0) for report in reports) for kind in faults},
        checks={name: sum(report.checks.get(name, 0) for report in reports) for name in INVARIANTS},
        changes={kind: sum(report.membership_changes[kind] for report in reports) for kind in MEMBERSHIP_CHANGE_KINDS},
        medians={name: statistics.median(values) if values else 0.0 for name, values in samples.items()},
    )


def _find_coverage_gaps(coverage: _Coverage, fired_min: int) -> list[str]:
    """Describe each fault that fired fewer than `fired_min` times, and each invariant that was never checked."""
    rare_faults = {name: count for name, count in coverage.faults.items() if count < fired_min}
    gaps = [f"{name} fired {count} times; expected at least {fired_min}" for name, count in rare_faults.items()]
    unchecked = [name for name, count in coverage.checks.items() if not count and name != _UNCOUNTED_INVARIANT]
    return gaps + [f"{name} was never checked" for name in unchecked]


def _print_coverage(coverage: _Coverage, *, wall_s: float, cpu_s: float) -> None:
    faults = Table("fault", Column("fired", justify="right"))
    for name, count in coverage.faults.items():
        faults.add_row(name, f"{count:,}")

    invariants = Table("invariant", Column("checks", justify="right"), "description")
    for name, count in coverage.checks.items():
        invariants.add_row(name, "always" if name == _UNCOUNTED_INVARIANT else f"{count:,}", INVARIANTS[name])

    medians = Table("per seed", Column("median", justify="right"))
    for name, value in coverage.medians.items():
        medians.add_row(name, f"{value:,.3f}" if "seconds" in name else f"{value:,.0f}")
    common.make_console().print(faults, invariants, medians)

    changes = ", ".join(f"{count:,} {kind}" for kind, count in coverage.changes.items())
    click.echo(f"Membership changes: {changes}.")
    events_per_cpu_s = coverage.events / cpu_s if cpu_s else 0
    click.echo(
        f"{coverage.seeds:,} seeds, {coverage.events:,} events in {wall_s:.1f} s: "
        f"{coverage.seeds / wall_s:.2f} seeds/s, {events_per_cpu_s:,.0f} events per CPU second"
    )


def _print_slot_history(job: _Job, slot: Slot) -> None:
    """Run a failed job again with recording enabled, and print what happened in `slot`.

    The first run is not recorded, because recording every run would slow down the search.
    """
    simulation = Simulation(job.seed, job.draw_config())
    world = simulation.world
    recording = Recording(world.machine_ids, world.consensus_checker.configuration_at)
    world.trace.subscribe(recording.record)
    with suppress(InvariantViolation):
        simulation.run()

    click.echo(f"What happened in slot {slot}:\n")
    click.secho(TRACE_COLUMN_HEADINGS, bold=True)
    for line in trace_slot(recording, slot):
        click.echo(line)


def _print_failure(failure: _Failure) -> None:
    if failure.slot is None:
        click.echo(failure.last_events)
    else:
        _print_slot_history(failure.job, failure.slot)
        click.echo(f"\n{failure.summary}")
    if failure.job.fault_ids is not None:
        click.echo(
            "\nThe failure occurs with these faults:" if failure.job.fault_ids else "\nThe failure needs no faults."
        )
        for fault in failure.job.draw_config().plan:
            click.echo(f"  {fault.id} {common.FAULT_NAMES[fault.kind]} at {fault.at:.3f} s: {fault}")
    click.echo(f"\nTo reproduce: {failure.job.format_command()}")
