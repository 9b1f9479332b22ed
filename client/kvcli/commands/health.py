"""`kv-client health`, which tells a script whether the cluster serves."""

import time
from collections.abc import Sequence
from typing import Final

import click
from kvclient.errors import KvError, Unauthenticated
from kvclient.model.reports import Alarm
from kvclient.shared.clock import monotonic
from kvclient.tools import CommandClient

from kvcli.common import ExitCode, Settings, fail, print_error
from kvcli.output import render

_POLL_INTERVAL_S: Final = 0.2  # nothing announces the end of an alarm
_REQUEST_TIMEOUT_MIN_S: Final = 1.0  # for a repeated check, so that the last one does not look like an outage


@click.command()
@click.pass_obj
def health(settings: Settings) -> None:
    """Check that the cluster serves reads and writes.

    Succeeds as soon as any endpoint answers with the confirmation of a quorum, and neither an alarm nor stalled disks
    stop writes. Until then, it keeps trying for the time of --timeout. Nodes that are down do not matter while the
    others are a quorum; to see them, use status.

    The check writes nothing. With access control, it needs the login of any user, but no permissions.

    Exits with 1 if an alarm stops writes. Exits with 3 if there is no quorum with working disks, no endpoint answers,
    or the login fails.

    \b
    Examples:
      kv-client health
      kv-client health --timeout 60 && ./deploy.sh
      kv-client health -o json
    """
    client = settings.connect(writes=False)
    try:
        alarms, problem = _wait_until_healthy(client, settings.timeout_s)
    except KvError as error:
        reason = settings.explain(error)
        if isinstance(error, Unauthenticated) and not settings.credentials.user:
            reason += ", or request /health over HTTP, which needs no login"
        _print_verdict(settings.output, reason, ())
        fail(ExitCode.FAILED, reason)

    _print_verdict(settings.output, problem, alarms)
    if problem:
        fail(ExitCode.NEGATIVE_RESULT, problem)
    for alarm in alarms:
        print_error(f"warning: node {alarm.member_id} has the alarm {alarm.name}, but the other nodes serve")


def _wait_until_healthy(client: CommandClient, timeout_s: float) -> tuple[Sequence[Alarm], str | None]:
    """Return the alarms, and why they still stop writes after `timeout_s`, or None if they do not."""
    deadline = monotonic() + timeout_s
    while True:
        # A node lists the alarms only while a quorum can commit writes. The client retries the call.
        alarms = client.maintenance.alarms(timeout=timeout_s)
        problem = _find_problem(client, alarms)
        if problem is None or monotonic() + _POLL_INTERVAL_S > deadline:
            return alarms, problem
        time.sleep(_POLL_INTERVAL_S)
        timeout_s = max(deadline - monotonic(), _REQUEST_TIMEOUT_MIN_S)


def _find_problem(client: CommandClient, alarms: Sequence[Alarm]) -> str | None:
    """Return why `alarms` stop writes, or None if they do not."""
    if not alarms:
        return None
    if any(alarm.name == "NOSPACE" for alarm in alarms):
        return "the NOSPACE alarm is active, so puts fail; see docs/operate/space.md#clear-a-nospace-alarm"

    members = client.members(serializable=True)
    corrupt = {alarm.member_id for alarm in alarms}
    voters = {member.member_id for member in members if not member.is_learner}
    is_etcd = not any(member.release for member in members)  # which stops writes even for one corrupt member
    if not is_etcd and 2 * len(corrupt & voters) < len(voters):
        return None
    nodes = ", ".join(f"node {member_id}" for member_id in sorted(corrupt))
    return f"the CORRUPT alarm is active on {nodes}, so writes fail; see docs/operate/recover.md#a-node-is-corrupt"


def _print_verdict(output: str | None, problem: str | None, alarms: Sequence[Alarm]) -> None:
    if output == "json":
        listed = [{"memberID": alarm.member_id, "alarm": alarm.name} for alarm in alarms]
        render.print_json({"healthy": problem is None, "reason": problem, "alarms": listed})
    elif problem is None:
        click.echo("healthy")
