"""Linearizability checker that runs in O(n log n) time by ordering requests by their revisions.

A history is linearizable if its requests can be put in a total order with two properties. The order must respect real
time, and the reference model must return every recorded response when it executes the requests in that order.

There is no need to search for that order, because the revision in each response determines the request's position. The
write that created revision r has position 2r, and the requests that read that revision have position 2r + 1. For
example, a put that returns revision 5 has position 10, and a get that returns revision 4 has position 9. The get
therefore comes first, which is a violation if the put had returned before the get was invoked.

A write with an unknown outcome has no response. The module `decided_log` finds its position in the replicas' logs.

An *operation* is one attempt by a client; a *request* groups an operation with its retries.
"""

import itertools
from collections.abc import Iterable, Mapping
from operator import itemgetter

from kvsim.linearizability.decided_log import Logs, check_logs
from kvsim.linearizability.history import Anomaly, History, Request, Verdict, Violation, merge_retries


def check(history: History, logs: Logs) -> Verdict:
    """Check that a history is linearizable.

    Args:
        logs: The decided log of each replica. The logs must agree, contain every acknowledged write and contain no
            write that no client sent.
    """
    requests, violations = merge_retries(history.operations)
    log_violations, unknown_writes = check_logs(history, requests, logs)
    return Verdict((*violations, *log_violations, *check_order(requests, unknown_writes)))


def check_order(requests: list[Request], unknown_writes: Mapping[int, Request]) -> list[Violation]:
    """Check that each write created a different revision, and that the order of revisions agrees with real time.

    `unknown_writes` holds the writes that took effect although their clients got no response, keyed by the revision
    that each write created.
    """
    positions = [(request.linearization_position, request) for request in requests if request.response is not None]
    positions += [(2 * revision, request) for revision, request in unknown_writes.items()]
    return [*_check_unique_revisions(requests), *_check_real_time_order(positions)]


def _check_unique_revisions(requests: list[Request]) -> Iterable[Violation]:
    """Yield a violation for each write that claims to have created the same revision as another write."""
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
    """Yield a violation wherever the linearized order contradicts real time.

    `positions` holds each request with its position in the linearized order. It is a violation if request A returned
    before request B was invoked, but B has a lower position than A.

    Requests with equal positions read the same state and may be linearized in any order.
    """
    # The request that was invoked last, among all requests whose position is lower than the current position.
    last_invoked: Request | None = None
    latest_position = 0
    for position, group in itertools.groupby(sorted(positions, key=itemgetter(0)), key=itemgetter(0)):
        requests = [request for _, request in group]
        for request in requests:
            if last_invoked is not None and request.returned_at < last_invoked.invoked_at:
                yield Violation(
                    Anomaly.REAL_TIME_ORDER,
                    (*request.operations, *last_invoked.operations),
                    expected=(
                        f"the first (returned at {request.returned_at}) "
                        f"before the second (invoked at {last_invoked.invoked_at})"
                    ),
                    actual=f"the first at revision {position // 2}, the second at revision {latest_position // 2}",
                    revision=position // 2,
                )
        last_in_group = max(requests, key=lambda request: request.invoked_at)
        if last_invoked is None or last_in_group.invoked_at > last_invoked.invoked_at:
            last_invoked = last_in_group
            latest_position = position
