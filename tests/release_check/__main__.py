"""The command line of the release check."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import click

from tests.release_check import report
from tests.release_check.checks import CHECKS, collect_tests, plan
from tests.release_check.runner import ROOT, Journal, Outcome, Runner, format_duration
from tests.release_check.sources import Sources

_EPILOG = "\b\nChecks:\n" + "\n".join(f"  {check.name:17}{check.description}" for check in CHECKS)


@click.command(epilog=_EPILOG)
@click.argument("names", nargs=-1, type=click.Choice([check.name for check in CHECKS]), metavar="[CHECK]...")
@click.option("--minutes", type=click.FloatRange(0), default=90, show_default=True, help="The budget of time.")
@click.option("--jobs", "slots", type=click.IntRange(1), help="Processes at once.  [default: the cores, plus one]")
@click.option("--restart", is_flag=True, help="Forget the results and logs of this version of the product first.")
def main(names: tuple[str, ...], *, minutes: float, slots: int | None, restart: bool) -> None:
    """Run the given checks, or all. The searches among them share the time that the rest leaves.

    A check keeps its results for as long as the product and the check's own files are unchanged. So running this again
    resumes: it runs what has not passed, on the same seeds, and uses what is left of the budget. The status is 0 only
    if every selected check has passed whole. A skipped test has not passed.
    """
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    checks = [check for check in CHECKS if check.name in names or not names]
    try:
        sources = Sources(ROOT)
        jobs = plan(checks, collect_tests(), budget_s=60 * minutes)
    except subprocess.CalledProcessError as error:
        raise click.ClickException(f"{error}\n{error.stdout}{error.stderr}") from error
    product, hashes = sources.product_hash(), sources.check_hashes(jobs)
    directory = ROOT / "build/release-check" / product
    if restart:
        shutil.rmtree(directory, ignore_errors=True)
    journal = Journal(directory)
    if changed := journal.forget_changed(hashes):
        click.echo(f"These checks have changed, and start again: {', '.join(changed)}")
    verb = "Resuming" if journal.runs else "Checking"
    click.echo(f"{verb} the product {product} for {minutes:g} minutes; logs: {directory}")
    with suppress(KeyboardInterrupt):
        # Many jobs wait on timers and disks, so one more than the cores pays off.
        Runner(jobs, journal, budget_s=60 * minutes, slots=slots or len(os.sched_getaffinity(0)) + 1).run()

    missing = [check for check, result in report.results(jobs, journal).items() if result != Outcome.PASSED]
    sources = Sources(ROOT)
    has_changed = (sources.product_hash(), sources.check_hashes(jobs)) != (product, hashes)
    if has_changed:
        verdict = "The files have changed meanwhile, so these results are void. Run it again with --restart."
    elif missing:
        verdict = f"Not passed: {', '.join(missing)}. The same command resumes."
    else:
        verdict = "Every check has passed." if len(checks) == len(CHECKS) else "The selected checks have passed."
    summary = f"{report.table(jobs, journal)}\n\nProduct {product}, after {format_duration(journal.spent_s)}. {verdict}"
    journal.save()
    (directory / "summary.md").write_text(f"{summary}\n")
    click.echo(f"{report.describe_failures(jobs, journal)}\n\n{summary}")
    sys.exit(1 if missing or has_changed else 0)


if __name__ == "__main__":
    main(prog_name="python -m tests.release_check")
