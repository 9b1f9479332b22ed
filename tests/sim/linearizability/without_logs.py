"""Checks a history without the replicas' logs, by searching for the positions of writes with an unknown outcome.

Every revision up to the highest one in any response was created by an acknowledged write or by an *unknown write* (one
whose outcome is unknown). Revisions of the second kind are called *gaps*. An unknown write can fill a gap if it was
invoked by the time the first response with that revision or a higher one arrived, changes the state at that revision,
and contradicts no response.

An *entry* is a `KeyValue`. `history.entries` and `history.revision` are the store's state before the first request. A
request's `operations` are its attempts: the first one and any retries.

`_Observations` indexes the entries that clients read. An entry's `mod_revision` tells which revision wrote it. Without
any search, this exposes values that no client wrote and writes that were applied twice, and narrows most gaps down to
one candidate.

`_Search` then replays the revisions in order, fills each gap with the most likely candidate and backtracks on a
conflict. The search is exhaustive up to a step limit. At the limit the verdict is inconclusive.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import itemgetter

from kvsim.linearizability import checker
from kvsim.linearizability.checker import check_order
from kvsim.linearizability.decided_log import Logs
from kvsim.linearizability.history import (
    Anomaly,
    History,
    Request,
    Verdict,
    Violation,
    classify_extra_write,
    collect_operations,
    merge_retries,
)
from kvsim.linearizability.model import (
    Action,
    ApplyResult,
    CompareAndSwap,
    Delete,
    KeyValue,
    Model,
    Put,
    Range,
    covers,
)

_STEPS_MIN = 100_000
_STEPS_PER_REVISION = 10
# Knowing that a key was absent from a response only guides the search. To keep indexing linear, absences are not
# recorded for a range that covers more than this many keys that an unknown write may have deleted.
_MISSING_KEYS_PER_RANGE_MAX = 32


@dataclass(frozen=True, slots=True)
class Inconclusive(Verdict):
    """The search gave up at its step limit. `violations` holds the conflict that it could not explain."""

    def __str__(self) -> str:
        return f"inconclusive: too many possible orders of writes with unknown outcome\n{self.violations[0]}"


def check(history: History, logs: Logs | None = None) -> Verdict:
    """Check a history like `checker.check`, even without logs. Then it must not attach keys to leases."""
    if logs is not None:
        return checker.check(history, logs)
    requests, violations = merge_retries(history.operations)
    if any(isinstance(request.action, Put) and request.action.lease for request in requests):
        raise ValueError("a history that uses leases can be checked only with the decided logs")
    violations += check_order(requests, {})
    return Verdict(tuple(violations)) if violations else _check_unknown_writes(history, requests)


def _check_unknown_writes(history: History, requests: list[Request]) -> Verdict:
    """Search for an assignment of unknown writes to gaps that reproduces every response.

    The caller must have checked that the acknowledged requests respect real time and write distinct revisions.

    Returns:
        A verdict with the violations found. It is inconclusive if the search for unknown writes gave up.
    """
    successes = [request for request in requests if request.response is not None]
    violations = [
        Violation(Anomaly.WRONG_RESPONSE, request.operations, f"a revision after {history.revision}", request.response)
        for request in successes
        if request.revision < history.revision + (1 if request.changed_state else 0)
    ]
    if violations:
        return Verdict(tuple(violations))
    writes = {request.revision: request for request in successes if request.changed_state}
    unknown_writes = sorted(
        (request for request in requests if request.has_unknown_outcome), key=lambda write: write.invoked_at
    )
    last_revision = max((request.revision for request in successes), default=history.revision)
    gap_count = last_revision - history.revision - len(writes)
    if gap_count > len(unknown_writes):
        failures = collect_operations(request for request in requests if request.failed)
        violation = Violation(
            Anomaly.FAILED_WRITE_APPLIED if failures else Anomaly.PHANTOM_WRITE,
            (*max(successes, key=lambda request: request.revision).operations, *failures[:2]),
            f"at most {len(unknown_writes)} revisions without an acknowledged write",
            f"{gap_count} such revisions",
            last_revision,
        )
        return Verdict((violation,))
    gaps = [revision for revision in range(history.revision + 1, last_revision + 1) if revision not in writes]
    deadlines = _find_deadlines(successes, gaps)
    observations = _Observations(history, requests, writes)
    observations.check_gap_entries(unknown_writes, deadlines)
    if observations.violations:
        return Verdict(tuple(observations.violations))
    return _Search(history, successes, unknown_writes, observations, deadlines).run()


def _find_deadlines(successes: list[Request], gaps: list[int]) -> dict[int, float]:
    """Return each gap's deadline: the time when the first response with its revision or a higher one arrived."""
    stack = sorted(successes, key=lambda request: request.linearization_position)  # Highest revision last.
    deadlines = {}
    earliest = math.inf
    for revision in reversed(gaps):
        while stack and stack[-1].revision >= revision:
            earliest = min(earliest, stack.pop().returned_at)
        deadlines[revision] = earliest
    return deadlines


class _Observations:
    """Per-key index of the entries in all responses.

    Attributes:
        gap_entries: The entry written at each gap, where a client has read it.
        violations: Inconsistencies that no placement of the unknown writes can resolve.
    """

    def __init__(self, history: History, requests: list[Request], writes: dict[int, Request]) -> None:
        self.gap_entries: dict[int, KeyValue] = {}
        self.violations: list[Violation] = []
        self._requests = requests
        self._writes = writes
        self._initial_revision = history.revision
        self._initial_entries = {entry.key: entry for entry in history.entries}
        self._first_reads: dict[tuple[bytes, int], tuple[KeyValue, Request]] = {}  # By (key, mod_revision).
        self._reads: dict[bytes, list[tuple[int, KeyValue | None]]] = defaultdict(list)
        self._write_revisions: dict[bytes, list[int]] = defaultdict(list)
        deletable_keys = _find_deletable_keys(history, requests)
        for request in requests:
            self._index_response(request, deletable_keys)
        for reads in self._reads.values():
            reads.sort(key=itemgetter(0))
        for revision, request in sorted(writes.items()):
            self._write_revisions[request.action.key].append(revision)

    def find_next_read(self, key: bytes, revision: int) -> tuple[int, KeyValue | None] | None:
        """Return the first read of `key` at or after `revision`, as (revision, entry or None if it was missing)."""
        reads = self._reads.get(key, [])
        index = bisect_left(reads, revision, key=itemgetter(0))
        return reads[index] if index < len(reads) else None

    def count_writes(self, key: bytes, first: int, last: int) -> int:
        """Count the acknowledged writes to `key` in the revisions `first` to `last`, inclusive."""
        revisions = self._write_revisions.get(key, [])
        return bisect_right(revisions, last) - bisect_left(revisions, first)

    def check_gap_entries(self, unknown_writes: list[Request], deadlines: dict[int, float]) -> None:
        """Check that each entry written at a gap has its own unknown write, invoked before the gap's deadline."""
        candidates = defaultdict(list)
        for request in unknown_writes:
            candidates[_written_pair(request.action)].append(request)
        use_counts: Counter[tuple[bytes, bytes]] = Counter()
        for revision, entry in sorted(self.gap_entries.items()):
            pair = (entry.key, entry.value)
            index = use_counts[pair]
            use_counts[pair] += 1
            _, reader = self._first_reads[entry.key, revision]
            if index >= len(candidates[pair]):
                # No unknown write is left to explain the entry: it was never sent, reported failed, or applied twice.
                writers = [request for request in self._requests if _written_pair(request.action) == pair]
                self._report(classify_extra_write(writers), [*writers[:2], reader], "one write per entry", entry)
            elif candidates[pair][index].invoked_at > deadlines[revision]:
                expected = f"a write invoked by {deadlines[revision]}"
                self._report(Anomaly.REAL_TIME_ORDER, [candidates[pair][index], reader], expected, entry)

    def _index_response(self, request: Request, deletable_keys: list[bytes]) -> None:
        response, action = request.response, request.action
        if response is None or response.entries is None:
            return
        # A write returns the entries as they were before it.
        read_revision = response.revision - 1 if request.changed_state else response.revision
        for entry in response.entries:
            self._check_entry(entry, read_revision, request)
            self._reads[entry.key].append((read_revision, entry))
        # A response cut short by its limit does not show which keys are missing.
        if isinstance(action, Range) and action.limit and response.count != len(response.entries):
            return
        keys = _select_covered_keys(deletable_keys, action)
        if len(keys) <= _MISSING_KEYS_PER_RANGE_MAX:
            for key in set(keys) - {entry.key for entry in response.entries}:
                self._reads[key].append((read_revision, None))

    def _check_entry(self, entry: KeyValue, read_revision: int, reader: Request) -> None:
        first_entry, first_reader = self._first_reads.setdefault((entry.key, entry.mod_revision), (entry, reader))
        if first_reader is not reader:
            if first_entry != entry:
                self._report(Anomaly.WRONG_RESPONSE, [first_reader, reader], first_entry, entry)
            if entry.mod_revision <= read_revision:
                return
        if entry.mod_revision > read_revision:
            self._report(Anomaly.WRONG_RESPONSE, [reader], f"an entry written by revision {read_revision}", entry)
        elif entry.mod_revision <= self._initial_revision:
            if self._initial_entries.get(entry.key) != entry:
                self._report(Anomaly.WRONG_RESPONSE, [reader], self._initial_entries.get(entry.key), entry)
        elif (writer := self._writes.get(entry.mod_revision)) is not None:
            if _written_pair(writer.action) != (entry.key, entry.value):
                self._report(Anomaly.WRONG_RESPONSE, [writer, reader], writer.action, entry)
        elif self.gap_entries.setdefault(entry.mod_revision, entry) != entry:
            self._report(Anomaly.WRONG_RESPONSE, [reader], self.gap_entries[entry.mod_revision], entry)

    def _report(self, anomaly: Anomaly, requests: list[Request], expected: object, entry: KeyValue) -> None:
        self.violations.append(Violation(anomaly, collect_operations(requests), expected, entry, entry.mod_revision))


@dataclass(slots=True)
class _ChoicePoint:
    """A gap to backtrack to, with the indexes of the unknown writes not yet tried there."""

    revision: int
    candidates: Iterator[int]
    undo_depth: int


@dataclass(slots=True)
class _WriteGroup:
    """Indexes of the unknown puts of one key, the deletes of one key, or the deletes of one range (`key` is None)."""

    key: bytes | None
    is_delete: bool
    indexes: list[int] = field(default_factory=list)


class _Search:
    """Backtracking replay of all revisions. `unknown_writes` must be sorted by invocation time."""

    def __init__(
        self,
        history: History,
        successes: list[Request],
        unknown_writes: list[Request],
        observations: _Observations,
        deadlines: dict[int, float],
    ) -> None:
        self._model = Model(revision=history.revision, entries=history.entries)
        self._last_revision = max((request.revision for request in successes), default=history.revision)
        self._unknown_writes = unknown_writes
        self._observations = observations
        self._deadlines = deadlines
        self._writes: dict[int, Request] = {}
        self._reads: dict[int, list[Request]] = defaultdict(list)  # Includes writes that changed nothing.
        for request in successes:
            if request.changed_state:
                self._writes[request.revision] = request
            else:
                self._reads[request.revision].append(request)
        self._groups: dict[object, _WriteGroup] = {}
        self._indexes_by_pair = defaultdict(list)
        for index, request in enumerate(unknown_writes):
            action, pair = request.action, _written_pair(request.action)
            range_end = action.range_end if isinstance(action, Delete) else b""
            group = _WriteGroup(None if range_end else action.key, is_delete=pair is None)
            self._groups.setdefault((action.key, range_end, group.is_delete), group).indexes.append(index)
            self._indexes_by_pair[pair].append(index)
        self._undo_stack: list[tuple[ApplyResult, int | None]] = []  # (result, index of the unknown write or None)
        self._choice_points: list[_ChoicePoint] = []
        self._used_mask = 0  # Bit i is set while unknown write i fills a gap.
        self._dead_ends: set[object] = set()
        self._has_backtracked = False

    def run(self) -> Verdict:
        """Run the search. If every assignment fails, report the conflict at the highest revision reached."""
        revision = deepest_revision = self._model.revision
        if deepest_conflict := self._check_reads(revision):
            return Verdict((deepest_conflict,))
        steps_left = _STEPS_MIN + _STEPS_PER_REVISION * (self._last_revision - revision)
        while revision < self._last_revision:
            revision += 1
            steps_left -= 1
            conflict = self._apply_write(revision) if revision in self._writes else self._fill_gap(revision)
            if conflict is None:
                continue
            if deepest_conflict is None or revision > deepest_revision:
                deepest_conflict, deepest_revision = conflict, revision
            if self._is_unavoidable(conflict):
                return Verdict((conflict,))
            if steps_left < 0:
                return Inconclusive((deepest_conflict,))  # An untried assignment might avoid this conflict.
            if not self._backtrack():
                return Verdict((deepest_conflict,))
            revision = self._choice_points[-1].revision
        return Verdict()

    def _apply_write(self, revision: int) -> Violation | None:
        request = self._writes[revision]
        result = self._model.apply(request.action)
        self._undo_stack.append((result, None))
        return request.check_response(result.response) or self._check_reads(revision)

    def _fill_gap(self, revision: int) -> Violation | None:
        if self._has_backtracked:
            state = (revision, self._used_mask, self._snapshot_affected_entries())
            if state in self._dead_ends:
                return self._describe_unfilled_gap(revision)
            self._dead_ends.add(state)
        self._choice_points.append(_ChoicePoint(revision, self._find_candidates(revision), len(self._undo_stack)))
        return self._apply_next_candidate(self._choice_points[-1])

    def _apply_next_candidate(self, choice: _ChoicePoint) -> Violation | None:
        """Apply the next candidate that changes the state and agrees with the reads of this revision."""
        conflict = None
        for index in choice.candidates:
            result = self._model.apply(self._unknown_writes[index].action)
            if result.changes:
                conflict = self._check_reads(choice.revision)
                if conflict is None:
                    self._undo_stack.append((result, index))
                    self._used_mask |= 1 << index
                    return None
            self._model.undo(result)
        return conflict or self._describe_unfilled_gap(choice.revision)

    def _check_reads(self, revision: int) -> Violation | None:
        for request in self._reads.get(revision, ()):
            if violation := request.check_response(self._model.dry_run(request.action)):
                return violation
        return None

    def _backtrack(self) -> bool:
        """Refill the latest gap that has another candidate. Return False if none has."""
        self._has_backtracked = True
        while self._choice_points:
            choice = self._choice_points[-1]
            while len(self._undo_stack) > choice.undo_depth:
                result, index = self._undo_stack.pop()
                self._model.undo(result)
                if index is not None:
                    self._used_mask &= ~(1 << index)
            if self._apply_next_candidate(choice) is None:
                return True
            self._choice_points.pop()
        return False

    def _find_candidates(self, revision: int) -> Iterator[int]:
        """Yield the indexes of the unknown writes that could fill a gap, most likely first, one per distinct action."""
        if (entry := self._observations.gap_entries.get(revision)) is not None:
            groups = [self._indexes_by_pair[entry.key, entry.value]]
        else:
            ranking = [(self._rank(group, revision), group.indexes) for group in self._groups.values()]
            groups = [indexes for rank, indexes in sorted(ranking, key=itemgetter(0)) if rank < math.inf]
        tried_actions: set[Action] = set()
        for indexes in groups:
            for index in indexes:
                request = self._unknown_writes[index]
                if request.invoked_at > self._deadlines[revision]:
                    break
                if not self._used_mask >> index & 1 and request.action not in tried_actions:
                    tried_actions.add(request.action)
                    yield index

    def _rank(self, group: _WriteGroup, revision: int) -> float:
        """Rank a group of writes as the filler of a gap.

        If a later read requires such a write, the rank is the revision by which it must have happened. Next come
        writes that no read would notice, then writes whose effect another write may have to undo.

        Returns:
            The rank. Lower is more likely, and infinity is impossible.
        """
        harmless, unlikely = self._last_revision + 1, self._last_revision + 2
        if group.key is None or (read := self._observations.find_next_read(group.key, revision)) is None:
            return unlikely if group.is_delete else harmless
        read_revision, entry = read
        current = self._model.get(group.key)
        if entry is not None and entry.create_revision < revision:
            # The key exists from before the gap until the read, so its version counts every write in between.
            if group.is_delete or current is None or entry.mod_revision < revision:
                return math.inf
            known_writes = self._observations.count_writes(group.key, revision, entry.mod_revision)
            known_writes += entry.mod_revision in self._observations.gap_entries
            return entry.mod_revision if entry.version > current.version + known_writes else math.inf
        # The key is missing at the read, or is created between the gap and the read.
        delete_by = read_revision if entry is None else entry.create_revision
        # An acknowledged write before that point may already explain the absence. The creation itself does not count.
        if self._observations.count_writes(group.key, revision, delete_by - (entry is not None)):
            return unlikely if group.is_delete else harmless
        return delete_by if group.is_delete and current is not None else unlikely

    def _snapshot_affected_entries(self) -> tuple[KeyValue | None, ...]:
        """Return the entries that unknown writes can affect. The others do not depend on how gaps are filled."""
        keys = [group.key for group in self._groups.values() if group.key is not None]
        return self._model.snapshot() if len(keys) < len(self._groups) else tuple(map(self._model.get, keys))

    def _describe_unfilled_gap(self, gap: int) -> Violation:
        revision = next(r for r in range(gap, self._last_revision + 1) if r in self._writes or r in self._reads)
        request = self._writes.get(revision) or self._reads[revision][0]
        return Violation(Anomaly.PHANTOM_WRITE, request.operations, "a write that created the revision", "none", gap)

    def _is_unavoidable(self, conflict: Violation) -> bool:
        """Return whether no unknown write touches the conflicting keys, so that backtracking cannot help."""
        if conflict.anomaly is not Anomaly.WRONG_RESPONSE:
            return False
        return not any(_overlap(conflict.operations[0].action, write.action) for write in self._unknown_writes)


def _written_pair(action: Action) -> tuple[bytes, bytes] | None:
    """Return the (key, value) that `action` stores if it takes effect, or None for reads and deletes."""
    if isinstance(action, Put | CompareAndSwap) and action.value is not None:
        return action.key, action.value
    return None


def _find_deletable_keys(history: History, requests: list[Request]) -> list[bytes]:
    """Return the sorted keys that an unknown write may have deleted. Only their absence is worth indexing."""
    deletes = [
        request.action for request in requests if request.has_unknown_outcome and _written_pair(request.action) is None
    ]
    keys = {entry.key for entry in history.entries}
    keys.update(request.action.key for request in requests if _written_pair(request.action) is not None)
    return sorted(key for key in keys if any(covers(action, key) for action in deletes))


def _select_covered_keys(sorted_keys: list[bytes], action: Action) -> list[bytes]:
    if not isinstance(action, Range | Delete) or not action.range_end:
        end = bisect_right(sorted_keys, action.key)
    else:
        end = len(sorted_keys) if action.range_end == b"\0" else bisect_left(sorted_keys, action.range_end)
    return sorted_keys[bisect_left(sorted_keys, action.key) : end]


def _overlap(first: Action, second: Action) -> bool:
    return first.key == second.key or covers(first, second.key) or covers(second, first.key)
