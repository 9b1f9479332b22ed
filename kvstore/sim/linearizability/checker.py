"""Linearizability checker that runs in O(n log n) time by ordering requests by their revisions.

A history is linearizable if its requests have a total order that respects real time and in which the reference model
returns every recorded response. Every response carries a revision, so only the writes with an unknown outcome still
need a position in that order. The module `decided_log` takes their positions from the replicas' logs; without logs, the
module `unknown_writes` searches for them.

The write that created revision r has position 2r, and the requests that read that revision have position 2r + 1.
An *operation* is one attempt by a client; a *request* groups an operation with its retries.
"""

import itertools
from collections.abc import Iterable
from operator import itemgetter

from kvstore.sim.linearizability.decided_log import Logs, check_logs
from kvstore.sim.linearizability.history import Anomaly, History, Request, Verdict, Violation, merge_retries
from kvstore.sim.linearizability.model import Put
from kvstore.sim.linearizability.unknown_writes import check_without_logs


def check(history: History, logs: Logs | None = None) -> Verdict:
    """Check that a history is linearizable.

    Args:
        history: The operations of all clients.
        logs: The decided log of each replica. The logs must agree, contain every acknowledged write and contain no
            write that no client sent. With logs, the verdict is never inconclusive.

    Returns:
        A verdict with the violations found. It is inconclusive if the search for the positions of the writes with an
        unknown outcome gave up.

    Raises:
        ValueError: If the history attaches keys to leases and `logs` is None. Only the logs record lease expiry.
    """
    requests, violations = merge_retries(history.operations)
    positions = [(request.linearization_position, request) for request in requests if request.response is not None]
    violations += _check_unique_revisions(requests)
    if logs is not None:
        log_violations, unknown_writes_by_revision = check_logs(history, requests, logs)
        positions += [(2 * revision, request) for revision, request in unknown_writes_by_revision.items()]
        return Verdict((*violations, *log_violations, *_check_real_time_order(positions)))
    if any(isinstance(request.action, Put) and request.action.lease for request in requests):
        raise ValueError("a history that uses leases can be checked only with the decided logs")
    violations += _check_real_time_order(positions)
    return Verdict(tuple(violations)) if violations else check_without_logs(history, requests)


def _check_unique_revisions(requests: list[Request]) -> Iterable[Violation]:
    writers: dict[int, Request] = {}
    for request in requests:
        if request.response is None or not request.changed_state:
            continue
        first = writers.setdefault(request.revision, request)
        if first is not request:
            yield Violation(
                Anomaly.DUPLICATE_REVISION,
                (*first.operations, *request.operations),
                expected="a distinct revision for each write",
                actual=f"{first.action} and {request.action}",
                revision=request.revision,
            )


def _check_real_time_order(positions: Iterable[tuple[int, Request]]) -> Iterable[Violation]:
    """Check that the requests' positions agree with real time.

    Requests with equal positions read the same state and may be linearized in any order.

    Yields:
        A violation for each request that returned before a request with a lower position was invoked.
    """
    latest: Request | None = None  # The request invoked last among all lower positions.
    latest_position = 0
    for position, group in itertools.groupby(sorted(positions, key=itemgetter(0)), key=itemgetter(0)):
        requests = [request for _, request in group]
        for request in requests:
            if latest is not None and request.returned_at < latest.invoked_at:
                yield Violation(
                    Anomaly.REAL_TIME_ORDER,
                    (*request.operations, *latest.operations),
                    expected=(
                        f"the first (returned at {request.returned_at}) "
                        f"before the second (invoked at {latest.invoked_at})"
                    ),
                    actual=f"the first at revision {position // 2}, the second at revision {latest_position // 2}",
                    revision=position // 2,
                )
        last = max(requests, key=lambda request: request.invoked_at)
        if latest is None or last.invoked_at > latest.invoked_at:
            latest, latest_position = last, position
