"""Exhaustive linearizability checker for short histories, used to cross-check the fast checker.

This is Wing and Gong's backtracking algorithm with memoization (Lowe, "Testing for linearizability", 2017). The search
state includes the first response for each (session, sequence), so a retry has no effect and returns that response. A
write with an unknown outcome may be linearized at any point after its invocation, or left out.

The pair (session, sequence) identifies a write across its retries, which the store applies once. Session 0 means that
the write has no such id.
"""

from kvsim.linearizability.history import History, Operation, Unknown
from kvsim.linearizability.model import Action, Model, Range, Response

_OPERATIONS_MAX = 25


def find_linearization(history: History) -> list[Operation] | None:
    """Return a valid linearization of `history`, or None if there is none.

    Raises:
        ValueError: If the history is too long for an exponential search.
    """
    operations = [
        operation
        for operation in history.operations
        if isinstance(operation.outcome, Response)
        or (isinstance(operation.outcome, Unknown) and not isinstance(operation.action, Range))
    ]
    if len(operations) > _OPERATIONS_MAX:
        raise ValueError(f"{len(operations)} operations are too many to search; the limit is {_OPERATIONS_MAX}")
    return _Search(history, operations).linearize(frozenset(range(len(operations))))


class _Search:
    def __init__(self, history: History, operations: list[Operation]) -> None:
        self._operations = operations
        self._model = Model(revision=history.revision, entries=history.entries)
        self._session_responses: dict[tuple[int, int], tuple[Action, Response]] = {}
        self._dead_ends: set[object] = set()

    def linearize(self, remaining: frozenset[int]) -> list[Operation] | None:
        """Order the operations whose indexes are in `remaining`, starting from the model's current state."""
        operations = {index: self._operations[index] for index in sorted(remaining)}
        return_times = [
            operation.returned_at
            for operation in operations.values()
            if isinstance(operation.outcome, Response) and operation.returned_at is not None
        ]
        if not return_times:
            return []
        state = (remaining, self._model.revision, self._model.snapshot(), frozenset(self._session_responses.items()))
        if state in self._dead_ends:
            return None
        for index, operation in operations.items():
            if operation.invoked_at <= min(return_times):
                tail = self._linearize_after(operation, remaining - {index})
                if tail is not None:
                    return [operation, *tail]
        self._dead_ends.add(state)
        return None

    def _linearize_after(self, operation: Operation, remaining: frozenset[int]) -> list[Operation] | None:
        write_id = (operation.session, operation.sequence)
        if write_id in self._session_responses:
            action, response = self._session_responses[write_id]
            return self.linearize(remaining) if operation.action == action and _matches(operation, response) else None
        result = self._model.apply(operation.action)
        if operation.session:
            self._session_responses[write_id] = (operation.action, result.response)
        tail = self.linearize(remaining) if _matches(operation, result.response) else None
        self._session_responses.pop(write_id, None)
        self._model.undo(result)
        return tail


def _matches(operation: Operation, expected: Response) -> bool:
    return not isinstance(operation.outcome, Response) or operation.outcome.matches(expected)
