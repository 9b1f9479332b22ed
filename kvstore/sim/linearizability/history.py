"""What clients did and what they were told: the operations of many clients, timed by one clock.

An **operation** is one request of one client: when it was invoked, when it returned, what it asked and how it ended.
The times are floats of one monotonic clock, that of whoever records: a simulator, or the process that runs the
clients. A client of one process is any sequence of operations; nothing is inferred from its name.

How an operation ends:

- a ``Response``: it took effect exactly once, between its invocation and its return;
- ``Failed``: the client was told that it was not and will not be applied;
- ``Unknown``: no answer (a lost connection, a timeout, still open at the end): it may take effect at any time after its
  invocation, once or never.

A write that carries (session, sequence) may be sent again under the same pair, in the same operation or in a second
one: both are then one request, which takes effect once and has one answer (L12). A retry without a session is a new
request: record the first one as ``Unknown``.

A history is complete: what no operation explains, the checkers call out of thin air. So every writer must be recorded,
reads must be linearizable and at the head (a serializable one promises nothing that could be checked), and a history
that begins with a store in use names the revision and the entries that it found. ``jsonl`` reads and writes histories.

What a checker finds: violations as values, each with its rule, the operations and both values.

Requests: the operations of a history, those of one (session, sequence) merged into one.

A request takes effect once, after the first attempt that may have reached the store was invoked and before the first
answer came back.
"""

import functools
import itertools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

from kvstore.sim.linearizability.model import Action, CompareAndSwap, Delete, KeyValue, Put, Range, Response

__all__ = [
    "Anomaly",
    "Failed",
    "History",
    "Operation",
    "Outcome",
    "Recorder",
    "Request",
    "Unknown",
    "Verdict",
    "Violation",
    "merge_retries",
]


@dataclass(frozen=True, slots=True)
class Failed:
    """Not applied, and never will be."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class Unknown:
    """Applied once, now or later, or never."""

    reason: str = ""


Outcome = Response | Failed | Unknown


@dataclass(frozen=True, slots=True)
class Operation:
    """``returned_at`` is None if it never returned. ``session`` 0 is none. Raises ValueError on what cannot be."""

    client: str
    invoked_at: float
    returned_at: float | None
    action: Action
    outcome: Outcome
    session: int = 0
    sequence: int = 0

    def __post_init__(self) -> None:
        if self.returned_at is None and not isinstance(self.outcome, Unknown):
            raise ValueError("an operation that never returned has an unknown outcome")
        if self.returned_at is not None and not self.invoked_at <= self.returned_at:
            raise ValueError(f"an operation cannot return at {self.returned_at} if it is invoked at {self.invoked_at}")
        if bool(self.session) != bool(self.sequence):
            raise ValueError("a session and a sequence come together")
        if self.session and isinstance(self.action, Range):
            raise ValueError("a read has no session: a retried read is a new one")
        if isinstance(self.outcome, Response):
            if isinstance(self.action, CompareAndSwap) and self.outcome.succeeded is None:
                raise ValueError("the answer to a compare-and-swap says whether it succeeded")
            if isinstance(self.action, Delete) and self.outcome.count is None:
                raise ValueError("the answer to a delete says how many entries it deleted")

    def __str__(self) -> str:
        until = "…" if self.returned_at is None else f"{self.returned_at:.6f}"
        identity = f" ({self.session}, {self.sequence})" if self.session else ""
        return f"{self.client}{identity} [{self.invoked_at:.6f}, {until}] {self.action} → {self.outcome}"


@dataclass(slots=True)
class History:
    """``operations`` in any order; ``revision`` and ``entries`` are the store's before the first of them."""

    operations: list[Operation] = field(default_factory=list)
    revision: int = 1
    entries: tuple[KeyValue, ...] = ()


@dataclass(slots=True)
class _Open:
    client: str
    invoked_at: float
    action: Action
    session: int
    sequence: int


class Recorder:
    """Collects a history: ``invoked`` gives a number with which the operation is ended, once, or left open."""

    def __init__(self, *, revision: int = 1, entries: tuple[KeyValue, ...] = ()) -> None:
        self._history = History([], revision, entries)
        self._open: dict[int, _Open] = {}
        self._invoked = 0

    def record_invocation(self, client: str, action: Action, *, at: float, session: int = 0, sequence: int = 0) -> int:
        self._invoked += 1
        self._open[self._invoked] = _Open(client, at, action, session, sequence)
        return self._invoked

    def record_return(self, number: int, outcome: Outcome, *, at: float) -> Operation:
        """Ends an open operation. Raises KeyError if it is not open."""
        operation = _operation(self._open.pop(number), outcome, returned_at=at)
        self._history.operations.append(operation)
        return operation

    def history(self) -> History:
        """All that returned, and what is still open as unknown."""
        still_open = [_operation(one, Unknown("open"), returned_at=None) for one in self._open.values()]
        return History([*self._history.operations, *still_open], self._history.revision, self._history.entries)


def _operation(one: _Open, outcome: Outcome, *, returned_at: float | None) -> Operation:
    return Operation(one.client, one.invoked_at, returned_at, one.action, outcome, one.session, one.sequence)


class Anomaly(Enum):
    LOG_DIVERGENCE = "replicas decided different commands for one slot"
    MISSING_SLOT = "a slot is recorded by no replica"
    WRONG_RESPONSE = "an answer is not the model's"
    DUPLICATE_REVISION = "two writes were answered with one revision"
    REAL_TIME_ORDER = "what had returned before another was invoked took effect after it"
    LOST_WRITE = "an acknowledged write did not take effect"
    DUPLICATE_WRITE = "a write took effect twice"
    FAILED_WRITE_APPLIED = "a write that definitely failed took effect"
    PHANTOM_WRITE = "no operation explains a change"
    INCONSISTENT_RETRY = "one (session, sequence) had two requests or two answers"


@dataclass(frozen=True, slots=True)
class Violation:
    """``expected`` is what the rule asks for, ``actual`` what is recorded; both are for people to read."""

    anomaly: Anomaly
    operations: tuple[Operation, ...]
    expected: object
    actual: object
    revision: int | None = None
    slot: int | None = None

    def __str__(self) -> str:
        where = f" at revision {self.revision}" if self.revision is not None else ""
        where += f" in slot {self.slot}" if self.slot is not None else ""
        lines = [
            f"{self.anomaly.name}{where}: {self.anomaly.value}",
            f"  expected {self.expected}",
            f"  actual   {self.actual}",
        ]
        return "\n".join(lines + [f"  {operation}" for operation in self.operations])


@dataclass(frozen=True, slots=True)
class Verdict:
    """``undecided`` is a contradiction that some untried choice of unknown writes might still explain."""

    violations: tuple[Violation, ...] = ()
    inconclusive: Violation | None = None

    @property
    def ok(self) -> bool:
        return not self.violations and self.inconclusive is None

    def __str__(self) -> str:
        if self.inconclusive is not None:
            return f"undecided: too many ways to place the unknown writes\n{self.inconclusive}"
        return "\n".join(map(str, self.violations)) if self.violations else "ok"


@dataclass(eq=False, slots=True)
class Request:
    """``response`` None: unknown, or ``failed``. ``returned_at`` is infinite if there was no answer."""

    operations: tuple[Operation, ...]
    action: Action
    invoked_at: float
    returned_at: float
    response: Response | None
    failed: bool
    session_key: tuple[int, int] | None

    @property
    def unknown(self) -> bool:
        return self.response is None and not self.failed

    @property
    def changed_state(self) -> bool:
        """Whether its answer says that it took a revision of its own."""
        response, action = self.response, self.action
        assert response is not None
        match action:
            case Put():
                return True
            case Range():
                return False
            case Delete():
                return bool(response.count)
            case CompareAndSwap():
                # A compare with 0 holds only for a key that is not there: then a delete has nothing to do.
                return bool(response.succeeded) and (action.value is not None or action.expected != 0)

    @property
    def position(self) -> int:
        """Its place in the order that the answers give: the write of revision r, then what saw it, then r + 1."""
        assert self.response is not None
        return 2 * self.response.revision + (not self.changed_state)


def merge_retries(operations: Iterable[Operation]) -> tuple[list[Request], list[Violation]]:
    """Reads that got no answer say nothing and are left out."""
    requests: list[Request] = []
    violations: list[Violation] = []
    groups: dict[tuple[int, int], list[Operation]] = {}
    for operation in operations:
        if operation.session:
            groups.setdefault((operation.session, operation.sequence), []).append(operation)
        elif isinstance(operation.outcome, Response) or not isinstance(operation.action, Range):
            requests.append(_request((operation,), None))
    for identity, group in groups.items():
        requests.append(_request(tuple(group), identity))
        violations.extend(_differences(group))
    return requests, violations


def _request(operations: tuple[Operation, ...], identity: tuple[int, int] | None) -> Request:
    first = operations[0]
    if len(operations) == 1 and isinstance(first.outcome, Response):
        assert first.returned_at is not None
        times = (first.invoked_at, first.returned_at)
        return Request(operations, first.action, *times, first.outcome, failed=False, session_key=identity)
    open_to = [one for one in operations if not isinstance(one.outcome, Failed)]
    answers = [one.outcome for one in operations if isinstance(one.outcome, Response)]
    returns = [one.returned_at for one in operations if isinstance(one.outcome, Response)]
    return Request(
        operations,
        first.action,
        min(one.invoked_at for one in open_to or operations),
        min((at for at in returns if at is not None), default=math.inf),
        functools.reduce(_completed, answers) if answers else None,
        failed=not open_to,
        session_key=identity,
    )


def _differences(group: list[Operation]) -> Iterable[Violation]:
    for other in group[1:]:
        if group[0].action != other.action:
            yield Violation(Anomaly.INCONSISTENT_RETRY, (group[0], other), group[0].action, other.action)
    answered = [(one, one.outcome) for one in group if isinstance(one.outcome, Response)]
    for (first, one), (other, answer) in itertools.combinations(answered, 2):
        if not one.matches(_completed(answer, one)):
            yield Violation(Anomaly.INCONSISTENT_RETRY, (first, other), one, answer)
            return


def _completed(response: Response, other: Response) -> Response:
    """With what the other one recorded and this one did not."""
    return Response(
        response.revision,
        other.entries if response.entries is None else response.entries,
        other.count if response.count is None else response.count,
        other.succeeded if response.succeeded is None else response.succeeded,
    )
