"""Linearizability in linear time: every answer names its revision, so the order need not be searched for.

``check`` asks whether all requests can be put in one order that respects real time, in which each answered request
takes effect exactly once, an unknown one at most once, a failed one never, and in which the model gives every answer
that was recorded, revisions included.

- **With the decided logs** (``decided_log``) the order is theirs. They must agree slot by slot, hold every acknowledged
  write and nothing that no client asked for; the model replays them.
- **From the answers alone** the acknowledged writes are ordered by their revisions, and the revisions that nobody was
  told of must be the work of unknown writes (``unknown_writes``). Which one is mostly evident from what was read; where
  it is not, choices are tried within a limit. Only there can the verdict be ``undecided``. Keys of leases are beyond
  it: that they went stands in the logs alone.

Everything is sorted once and then walked through: n log n.
"""

from collections.abc import Hashable, Iterable, Mapping

from kvstore.sim.linearizability.decided_log import LoggedSlot, explain_by_logs
from kvstore.sim.linearizability.history import Anomaly, History, Request, Verdict, Violation, merge_retries
from kvstore.sim.linearizability.model import Put
from kvstore.sim.linearizability.unknown_writes import explain_by_answers, real_time

__all__ = ["check"]


def check(history: History, logs: Mapping[Hashable, Iterable[LoggedSlot]] | None = None) -> Verdict:
    """``logs``: what each replica decided, by any name of the replica. Raises ValueError where leases need them."""
    requests, violations = merge_retries(history.operations)
    placed = [(request.position, request) for request in requests if request.response is not None]
    violations += _unique_revisions(requests)
    if logs is not None:
        explained = explain_by_logs(history, requests, logs)
        violations += explained.violations
        placed += [(2 * revision, request) for revision, request in explained.unknown_writes.items()]
        return Verdict((*violations, *real_time(placed)))
    if any(isinstance(request.action, Put) and request.action.lease for request in requests):
        raise ValueError("a history with keys of leases can be checked only with the decided logs")
    violations += real_time(placed)
    if violations:
        return Verdict(tuple(violations))
    return explain_by_answers(history, requests)


def _unique_revisions(requests: list[Request]) -> Iterable[Violation]:
    writers: dict[int, Request] = {}
    for request in requests:
        if request.response is None or not request.changed_state:
            continue
        revision = request.response.revision
        first = writers.setdefault(revision, request)
        if first is not request:
            yield Violation(
                Anomaly.DUPLICATE_REVISION,
                (*first.operations, *request.operations),
                "a revision of its own for each write",
                f"{first.action} and {request.action}",
                revision=revision,
            )
