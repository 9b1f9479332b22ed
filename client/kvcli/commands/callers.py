"""`kv-client callers`, which shows who uses each node's time and memory, and who is being slowed.

Nodes report running totals. The command reads them twice, and computes each caller's share of the time in between.
"""

import time
from dataclasses import asdict
from typing import Any

import click
from kvclient.model.reports import EndpointCallers

from kvcli.common import Settings, fail_on_errors
from kvcli.output import render


@click.command()
@click.option("--sort", type=click.Choice(["time", "memory"]), default="time", show_default=True, help="Order of rows.")
@click.option(
    "--seconds", type=click.FloatRange(0.01, 3600), default=1.0, show_default=True, help="How long to measure."
)
@click.pass_obj
def callers(settings: Settings, *, sort: str, seconds: float) -> None:
    """Show the load that each user or host puts on the nodes.

    Prints a row for each caller of each endpoint. A caller is a user or, while authentication is disabled, a host. The
    connections to one port that have not logged in count together as one anonymous caller.

    The column "time" is the share of the node's time that the caller used during the measurement. "waiting" is the
    share of the measurement during which the caller's work had to wait for its turn. "cut off" is the number of the
    caller's connections that the node has closed to free memory. "label" is the number that stands for a user in the
    metrics, which hide the names of users.

    Needs the root role. Exits with 3 if an endpoint fails.

    \b
    Examples:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 callers
      kv-client -o json callers --sort memory
    """
    maintenance = settings.connect(writes=False).maintenance
    before = maintenance.callers()
    started_at = time.monotonic()
    time.sleep(seconds)
    after = maintenance.callers()
    elapsed_s = time.monotonic() - started_at

    reports = [_report(old, new, elapsed_s, sort) for old, new in zip(before, after, strict=True)]
    render.print_callers(reports, settings.output)
    fail_on_errors(report.get("error") for report in reports)


def _report(before: EndpointCallers, after: EndpointCallers, elapsed_s: float, sort: str) -> dict[str, Any]:
    """Return a JSON report of one endpoint's callers, based on the measurements `before` and `after`.

    For each caller, the report gives the time used and the time waited, as fractions of `elapsed_s`.
    """
    error = after.error or before.error
    if error is not None:
        return {"endpoint": after.endpoint, "error": str(error)}

    earlier_usages = {(usage.kind, usage.name): usage for usage in before.callers}
    rows = []
    for usage in after.callers:
        row = asdict(usage)
        old = earlier_usages.get((usage.kind, usage.name))  # None for a new caller, whose earlier totals count as 0
        for share_field, total_field in (("time_share", "used_s"), ("wait_share", "waited_s")):
            row[share_field] = max(0.0, row[total_field] - getattr(old, total_field, 0)) / elapsed_s
        rows.append(row)

    sort_field = "time_share" if sort == "time" else "held_bytes"
    rows.sort(key=lambda row: (row[sort_field], row["used_s"]), reverse=True)
    return {"endpoint": after.endpoint, "memory_max_bytes": after.memory_max_bytes, "callers": rows}
