"""`kv-client wait`, which waits until a key exists, has a value, or is gone."""

import math
import time
from collections.abc import Callable
from functools import partial
from random import SystemRandom

import click
from kvclient.errors import ClusterChanged, Compacted, DeadlineExceeded, PasswordOutdated, TlsError, Unavailable
from kvclient.model.arguments import to_wait_s
from kvclient.model.keys import KeyRange, prefix_range, single_key
from kvclient.model.results import KeyValue
from kvclient.shared.backoff import CALLER_PATIENCE_S, backoff_delay_s, request_timeout_s
from kvclient.shared.clock import monotonic
from kvclient.shared.outage import Outage
from kvclient.tools import CommandClient

from kvcli import denials
from kvcli.common import (
    BYTES,
    KEEP_ORDER_OPTION,
    ExitCode,
    Settings,
    fail,
    is_bare_name,
    parse_value,
    prefix_hint,
    preview,
    print_error,
    refuse_carriage_return,
    to_folder,
    until_interrupted,
)
from kvcli.output import render
from kvcli.processes.runner import interrupt_on_termination


@click.command()
@click.argument("key", type=BYTES)
@click.option("--equals", type=parse_value, metavar="VALUE", help="Wait until KEY has exactly this value.")
@click.option("--absent", is_flag=True, help="Wait until neither KEY nor any key under KEY/ exists.")
@click.option(
    "--timeout",
    "limit_s",
    type=lambda text: to_wait_s(float(text)),
    metavar="S",
    help="Maximum time to wait in seconds, including any time in which the cluster is down; 0 checks only once. "
    "KV_TIMEOUT does not limit the wait.  [default: no limit]",
)
@KEEP_ORDER_OPTION
@click.pass_obj
def wait(
    settings: Settings,
    key: bytes,
    *,
    equals: bytes | None,
    absent: bool,
    limit_s: float | None,
    keep_endpoint_order: bool,
) -> None:
    """Wait until KEY exists, has a value, or is gone.

    Prints OK as soon as the condition holds, even if it already holds at the start, or holds only briefly. JSON output
    has a revision at which it held. The wait lasts through failovers, outages and compactions.

    --absent also waits until a folder is empty, or until nobody holds or waits for the lock KEY.

    When the time is up, exits with 1, or with 3 if the cluster is then unavailable.

    \b
    Examples:
      kv-client wait db/ready
      kv-client wait deploy/state --equals done --timeout 600
      kv-client wait maintenance --absent && ./job.sh
      kv-client wait jobs/ --absent
    """
    if not key:
        raise click.UsageError("KEY is empty")
    if absent and equals is not None:
        raise click.UsageError("--equals and --absent are mutually exclusive")
    if limit_s is None and "timeout" in settings.credentials.on_command_line:  # it came before the command's name
        limit_s = settings.timeout_s

    if absent and is_bare_name(key):
        denials.note_keys([(key, False), (key + b"/", True)])
    client = settings.connect(writes=False, spreads=not keep_endpoint_order)
    waiter = _Waiter(client, key, settings.timeout_s, deadline=math.inf if limit_s is None else monotonic() + limit_s)
    with until_interrupted(), interrupt_on_termination():
        revision = waiter.through_outages(waiter.until_absent if absent else partial(waiter.until_present, equals))
    if revision is None:
        goal = "exist" if equals is None else "have the value of --equals"  # no value is shown, since it may be secret
        state = "still exists, as a key or a folder," if absent else f"does not {goal}"
        fail(ExitCode.NEGATIVE_RESULT, f"'{preview(key)}' {state} after {limit_s:g} s")
    render.print_ok(settings.output, revision=revision)


class _Waiter:
    """Waits until `deadline`. Each wait returns a revision at which its condition held, or None if the time is up."""

    def __init__(self, client: CommandClient, key: bytes, timeout_s: float, *, deadline: float) -> None:
        self._client = client
        self._key = key
        self._timeout_s = timeout_s
        self._deadline = deadline
        self._outage = Outage(f"read '{preview(key)}'", quiet_s=0, report=print_error)
        self._failures = 0

    def through_outages(self, wait: Callable[[], int | None]) -> int | None:
        """Call `wait`, and start it again after an outage or a compaction."""
        rng = SystemRandom()
        while True:
            try:
                return wait()
            except Compacted:
                continue
            except (Unavailable, DeadlineExceeded, ClusterChanged) as error:
                needs_other_credentials = isinstance(error, TlsError | PasswordOutdated)
                if needs_other_credentials or monotonic() >= self._deadline:
                    raise
                self._outage.on_failure(error)
                time.sleep(backoff_delay_s(rng, self._failures, CALLER_PATIENCE_S))
                self._failures += 1

    def until_present(self, value: bytes | None) -> int | None:
        """Wait until the key exists, and has `value` unless that is None."""

        def holds(kv: KeyValue | None) -> bool:
            return kv is not None and value in (None, kv.value)

        while True:
            # A silent watch may have lost its node, so only this read can prove that the condition is still false.
            kv, revision = self._read_first(single_key(self._key))
            if kv is None:
                _refuse_mistaken_key(self._key)
            if holds(kv):
                return revision
            if monotonic() >= self._deadline:
                return None
            if found_at := self._watch(self._key, holds, after=revision):
                return found_at

    def until_absent(self) -> int | None:
        """Wait until the key and its folder are both gone.

        That cannot happen before any one of their keys is deleted. So watch only one key, and look again at the
        revision of its deletion.
        """
        deleted_at = None
        while True:
            kv, revision = self._find_any_key()
            if kv is None:
                refuse_carriage_return(self._key)
                return revision
            if deleted_at and kv.create_revision > deleted_at:  # there may have been no key at all in between
                kv, revision = self._find_any_key(deleted_at)
                if kv is None:
                    return revision
            if monotonic() >= self._deadline:
                return None
            deleted_at = self._watch(kv.key, lambda kv: kv is None, after=revision)

    def _find_any_key(self, revision: int = 0) -> tuple[KeyValue | None, int]:
        """Return the key or a key in its folder, and the revision at which both were read."""
        kv, revision = self._read_first(prefix_range(to_folder(self._key, allows_carriage_return=True)), revision)
        if kv is None and is_bare_name(self._key):
            return self._read_first(single_key(self._key), revision)
        return kv, revision

    def _read_first(self, keys: KeyRange, revision: int = 0) -> tuple[KeyValue | None, int]:
        timeout_s = min(self._timeout_s, request_timeout_s(self._deadline - monotonic()))
        end = keys.range_end or keys.key + b"\0"
        result = self._client.range(keys.key, end, limit=1, revision=revision, timeout=timeout_s)
        self._outage.on_success()
        self._failures = 0
        return result.kvs[0] if result.kvs else None, revision or result.revision

    def _watch(self, key: bytes, holds: Callable[[KeyValue | None], bool], *, after: int) -> int | None:
        with self._client.watch(key, start_revision=after + 1) as events:
            while (left_s := self._deadline - monotonic()) > 0:
                event = events.next(timeout=left_s)
                if event is not None and holds(event.kv):
                    return event.revision
        return None


def _refuse_mistaken_key(absent_key: bytes) -> None:
    """Raise a usage error for a name that is unlikely to be a key, since it would always be absent."""
    refuse_carriage_return(absent_key)
    if prefix_hint(absent_key):
        raise click.UsageError(
            f"'{preview(absent_key)}' looks like a folder or a pattern; wait takes a key, or with --absent a folder"
        )
