"""Search for outages: `python -m tests.outages --help`."""

import gc
import itertools
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from math import inf
from pathlib import Path
from queue import SimpleQueue

import click

from tests.outages.control import compare_seed
from tests.outages.run import Outcome, run_seed

_MEMORY_FILE_SYSTEM = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
_SEED_CPU_S_MAX = 120


def _run_in_child(seed: int, has_control: bool, is_verbose: bool) -> Outcome:
    def give_up(*_: object) -> None:
        raise KeyboardInterrupt(f"the run has taken {_SEED_CPU_S_MAX} s of processor time")

    signal.signal(signal.SIGPROF, give_up)
    signal.setitimer(signal.ITIMER_PROF, _SEED_CPU_S_MAX, 1)
    with tempfile.TemporaryDirectory(prefix="outages-", dir=_MEMORY_FILE_SYSTEM) as directory:
        try:
            return (compare_seed if has_control else run_seed)(seed, Path(directory), is_verbose=is_verbose)
        except BaseException:
            return Outcome(seed, "exception", traceback.format_exc())
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)


@click.command()
@click.argument("seeds", nargs=-1, type=int)
@click.option("--from", "first", type=int, help="The first seed of a range.  [default: a random one]")
@click.option("--seeds", "count", default=100, show_default=True, help="The number of seeds in the range.")
@click.option("--minutes", type=float, help="Run seeds of the range for this long, instead of --seeds.")
@click.option("--jobs", default=1, show_default=True, help="The number of processes.")
@click.option("--control", is_flag=True, help="Pick trouble that no leader escapes, and compare with no handovers.")
@click.option("--verbose", is_flag=True, help="Print every line of each history, also if the seed passes.")
def main(
    seeds: tuple[int, ...],
    *,
    first: int | None,
    count: int,
    minutes: float | None,
    jobs: int,
    control: bool,
    verbose: bool,
) -> None:
    """Run SEEDS, or a range of seeds, and print the history of each that fails."""
    first = random.randrange(10**6, 10**9) if first is None else first
    deadline = time.monotonic() + 60 * (minutes or inf)
    numbers = iter(seeds or (itertools.count(first) if minutes else range(first, first + count)))
    failed: dict[str, list[int]] = defaultdict(list)
    outcomes: SimpleQueue[Outcome] = SimpleQueue()
    gc.freeze()
    gc.set_threshold(20_000, 50, 100)  # as in a node
    # Each seed has a new process, so that it does not depend on those before it.
    with multiprocessing.get_context("fork").Pool(jobs, maxtasksperchild=1) as pool:
        started = ended = 0
        while True:
            while started - ended < jobs and time.monotonic() < deadline and (seed := next(numbers, None)) is not None:
                pool.apply_async(_run_in_child, (seed, control, verbose), callback=outcomes.put)
                started += 1
            if started == ended:
                break
            outcome, ended = outcomes.get(), ended + 1
            if outcome.check is not None:
                failed[outcome.check].append(outcome.seed)
            if outcome.check is not None or verbose:
                click.echo(f"seed {outcome.seed}: {outcome.check or 'passed'}\n{outcome.history}\n")
    cpu_s = os.times().children_user + os.times().children_system
    click.echo(f"{ended} seeds{'' if seeds else f' from {first}'}, {cpu_s / ended:.1f} s of processor time each")
    for check, failed_seeds in failed.items():
        click.echo(f"failed ({check}): {' '.join(map(str, sorted(failed_seeds)))}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
