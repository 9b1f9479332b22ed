"""`kv-client watch`, which prints changes or runs a command for them."""

from collections.abc import Iterator

import click
from kvclient import Watch
from kvclient.model.arguments import Moment
from kvclient.model.results import Event
from kvclient.tools import CommandClient

from kvcli.common import (
    BYTES,
    COMMAND_ARGUMENT,
    KEEP_ORDER_OPTION,
    PREFIX_OPTION,
    ExitCode,
    Settings,
    check_command,
    check_key,
    describe_missing,
    fail,
    prefix_hint,
    preview,
    print_error,
    refuse_carriage_return,
    revision_option,
    to_plain_prefix,
    until_interrupted,
)
from kvcli.output import render
from kvcli.processes.coalescing import run_after_changes
from kvcli.processes.runner import EnvironmentTooLarge, interrupt_on_termination, run_command


@click.command()
@click.argument("key", type=BYTES)
@COMMAND_ARGUMENT
@PREFIX_OPTION
@revision_option("First revision to report; 0 for new changes only.")
@click.option("--prev-kv", is_flag=True, help="Also print the previous value.")
@click.option("--per-revision", is_flag=True, help="Run COMMAND once for all events of a revision.")
@click.option(
    "--coalesce", is_flag=True, help="Run COMMAND at the start and after changes. One run may cover many changes."
)
@KEEP_ORDER_OPTION
@click.pass_obj
def watch(
    settings: Settings,
    key: bytes,
    command: tuple[bytes, ...],
    *,
    prefix: bool,
    rev: Moment,
    prev_kv: bool,
    per_revision: bool,
    coalesce: bool,
    keep_endpoint_order: bool,
) -> None:
    """Print changes to KEY until interrupted.

    The watch survives server failures without losing events. Each event is printed as three lines: PUT or DELETE, the
    key, and the value (empty for DELETE). --prev-kv adds the previous value as a fourth line. JSON output has one
    object per line.

    If COMMAND is given, it runs once for each event, and the events are not printed. COMMAND gets the new value on
    standard input, and KV_EVENT (PUT or DELETE), KV_EVENT_KEY and KV_EVENT_REVISION in its environment. If COMMAND
    fails, the failure is reported and the watch continues. If a key is too long for an environment variable, its event
    is reported and skipped. If kv-client gets SIGTERM or SIGHUP, it stops COMMAND too.

    With --per-revision, COMMAND runs once for each revision, such as a whole transaction, import or rollback. It gets
    KV_EVENT_REVISION in its environment, and the revision's events on standard input, in the format of -o json.

    With --coalesce, COMMAND runs once at the start. After that, a single run covers all changes made since the previous
    run began. COMMAND gets KV_EVENT_REVISION but no events, so it should read the keys itself. It always runs after the
    last change, even if there was an outage, a compaction or a restore. If it fails, it runs again at the next change
    or after a pause, whichever comes first. The pause doubles with each failure, up to 20 s. The exit code is 3 if the
    cluster is unavailable at the start, or if access is denied.

    \b
    Examples:
      kv-client watch greeting
      kv-client watch --prefix app/ --per-revision -- systemctl reload app
      kv-client watch --prefix site/ --coalesce -- sh render.sh
      kv-client -o json watch --prefix config/ --rev 17 --prev-kv
      kv-client watch --prefix config/ -- sh -c 'echo "$KV_EVENT_KEY changed"'
    """
    check_key(key, prefix=prefix)
    # Check that COMMAND exists. This also catches a user who writes `watch KEY RANGE_END` as in etcdctl, because
    # RANGE_END is taken for COMMAND here.
    check_command(command)
    if per_revision and not command:
        raise click.UsageError("--per-revision needs a COMMAND after --")
    if coalesce and not command:
        raise click.UsageError("--coalesce needs a COMMAND after --")
    if coalesce and (rev or prev_kv or per_revision):
        raise click.UsageError(
            "--coalesce passes no events to COMMAND, so it cannot be combined with --rev, --prev-kv or --per-revision"
        )
    if prefix:
        key = to_plain_prefix(key)

    client = settings.connect(writes=False, spreads=not keep_endpoint_order)
    _refuse_mistaken_watch(client, key, prefix=prefix)
    if coalesce:
        with until_interrupted(), interrupt_on_termination():
            run_after_changes(client, key, command, prefix=prefix)
    with (
        until_interrupted(),
        interrupt_on_termination(),
        client.watch(key, prefix=prefix, start_revision=rev, prev_kv=prev_kv) as events,
    ):
        if not command:
            for event in events:
                render.print_event(event, settings.output, prev_kv=prev_kv)
            return
        for environment, stdin in _command_inputs(events, per_revision=per_revision):
            revision = environment["KV_EVENT_REVISION"].decode()
            try:
                exit_code = run_command(command, environment, stdin=stdin)
            except EnvironmentTooLarge:
                if per_revision:
                    raise
                print_error(
                    f"skipped an event of revision {revision}, because its key {preview(environment['KV_EVENT_KEY'])} "
                    "is too long for KV_EVENT_KEY; --per-revision passes keys of any length; still watching"
                )
                continue
            if exit_code:  # keep watching, because the next change may fix the cause
                print_error(f"{preview(command[0])} exited with {exit_code} for revision {revision}; still watching")


def _refuse_mistaken_watch(client: CommandClient, key: bytes, *, prefix: bool) -> None:
    """Raise a usage error if `key` looks like a mistake and does not exist, since the watch would stay silent."""
    hint = "" if prefix else prefix_hint(key)
    if not hint and b"\r" not in key:
        return
    exists = client.get(key, prefix=True, count_only=True).count > 0 if prefix else client.get(key) is not None
    if not exists:
        refuse_carriage_return(key)
    if not exists and hint:
        fail(ExitCode.USAGE, f"{describe_missing(key)}{hint}")


def _command_inputs(events: Watch, *, per_revision: bool) -> Iterator[tuple[dict[str, bytes], bytes]]:
    """Yield the variables and the standard input for each run of a watch's command."""
    lines = []
    for event in events:
        if not per_revision:
            yield _event_environment(event), event.value or b""
            continue
        lines.append(render.json_line(render.event_json(event)))
        if events.revision >= event.revision:  # this was the revision's last event
            yield {"KV_EVENT_REVISION": b"%d" % event.revision}, b"".join(lines)
            lines.clear()


def _event_environment(event: Event) -> dict[str, bytes]:
    return {
        "KV_EVENT": render.event_type(event).encode(),
        "KV_EVENT_KEY": event.key.replace(b"\0", b"\\x00"),  # environment variables cannot contain NUL
        "KV_EVENT_REVISION": b"%d" % event.revision,
    }
