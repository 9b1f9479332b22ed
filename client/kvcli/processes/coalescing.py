"""Runs the command of `kv-client watch --coalesce`: at the start, and then once for any number of changes.

A new watch is started just before each run of the command. The command reads the keys itself, so it sees every change
made before the watch started. The watch reports any later change, which causes the next run.

Because each watch starts at the current revision, no backlog of events is ever read. For the same reason, a compaction
or a restore needs no special handling: the loop just starts a new watch and runs the command again.
"""

import hashlib
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from random import SystemRandom
from typing import NoReturn

from kvclient import Watch
from kvclient.errors import KvError, PermissionDenied, Unauthenticated
from kvclient.shared.backoff import BACKGROUND_PATIENCE_S, backoff_delay_s
from kvclient.shared.outage import Outage
from kvclient.tools import CommandClient, stream_count

from kvcli.common import preview, print_error
from kvcli.processes.runner import run_command


def run_after_changes(client: CommandClient, key: bytes, command: Sequence[bytes], *, prefix: bool) -> NoReturn:
    """Run `command` now, and again after changes to `key`. Repeat a failed run until it succeeds.

    Raises:
        KvError: If access is denied. Before the first run, any other failed call is raised too, because the endpoints
            may be wrong. Later failures are retried.
        click.UsageError: If the command cannot be started.
    """
    rng = SystemRandom()
    read_state = partial(_read_state, client, key, prefix=prefix)
    outage = Outage(f"run {preview(command[0])} for changes", quiet_s=0, report=print_error)
    has_run = False
    failed_runs = 0  # since the last successful run
    failed_calls = 0  # since the last run
    while True:
        try:
            with client.watch(key, prefix=prefix) as events:
                _, digest = read_state()
                outage.on_success()
                exit_code = run_command(command, {"KV_EVENT_REVISION": b"%d" % events.revision}, stdin=b"")
                has_run = True
                failed_calls = 0
                if exit_code:
                    # With `patience_s=math.inf`, the pause can grow to the backoff's maximum of about 20 s. A long
                    # pause is fine here, because no caller is waiting for the result, and running the command costs far
                    # more than retrying a request.
                    pause_s = backoff_delay_s(rng, failed_runs, patience_s=math.inf)
                    failed_runs += 1
                    print_error(f"{preview(command[0])} exited with {exit_code}; running it again in {pause_s:.2f} s")
                    events.next(timeout=pause_s)  # a change ends the pause, because it may fix the cause
                else:
                    failed_runs = 0
                    _wait_for_change(events, digest, read_state)
        except KvError as error:  # an outage, a compaction or a restore
            if not has_run or isinstance(error, PermissionDenied | Unauthenticated):
                raise
            outage.on_failure(error)
            time.sleep(backoff_delay_s(rng, failed_calls, BACKGROUND_PATIENCE_S))
            failed_calls += 1


def _wait_for_change(events: Watch, digest: bytes, read_state: Callable[[], tuple[int, bytes]]) -> None:
    """Wait for the next event. Also return if the watch reconnects to a cluster that went back to an earlier state.

    A watch does not always notice that the cluster went back. An etcd cluster that is restored from a backup usually
    keeps its cluster id and reuses revision numbers, and so does a cluster whose disks are rolled back. So after each
    reconnection, this function hashes the watched keys again, and compares the hash with `digest`, their hash before
    the command's last run. After an ordinary failover the hashes are equal, and the wait continues.
    """
    checked_streams = 1
    while events.next(timeout=BACKGROUND_PATIENCE_S) is None:
        streams = stream_count(events)
        if streams > checked_streams:
            checked_streams = streams
            revision, current_digest = read_state()
            if revision < events.revision or current_digest != digest:
                return


def _read_state(client: CommandClient, key: bytes, *, prefix: bool) -> tuple[int, bytes]:
    """Return the cluster's revision, and a hash of the watched keys."""
    first_key = key or b"\0"  # `key` may be the empty prefix, but the server rejects an empty key
    result = client.range(first_key, first_key + b"\0")
    digest = hashlib.sha256()
    for kv in client.scan(key) if prefix else result:
        digest.update(repr((kv.key, kv.value, kv.mod_revision)).encode())
    return result.revision, digest.digest()
