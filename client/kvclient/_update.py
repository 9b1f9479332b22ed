"""Optimistic read-modify-write of one key: read it, compute a value, and write that only if the key is unchanged."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from kvclient.errors import Code, DeadlineExceeded
from kvclient.keys import Text, to_bytes, to_printable
from kvclient.results import KeyValue, RangeResult, TxnResult
from kvclient.transaction import Compare, Delete, Get, Put, TransactionBuilder

# An updater maps the current value (None if the key is absent) to the new one (None to delete the key).
Updater = Callable[[bytes | None], Text | None]
AsyncUpdater = Callable[[bytes | None], Text | Awaitable[Text | None] | None]
_Transaction = TypeVar("_Transaction", bound=TransactionBuilder)

# A failed transaction returns the current value. The client that lost the race can therefore retry in one round trip,
# whereas the winner's next update takes two (a read and a write). So a client that updates in a loop cannot starve the
# others. If the retry fails too, the client waits for a random time to reduce contention, and reads the key again.
ATTEMPTS_PER_READ: Final = 2
_BACKOFF_STEP_S: Final = 0.01
_BACKOFF_MAX_S: Final = 0.1


class UpdateState:
    """The state of one update across its attempts."""

    def __init__(self, key: Text, timeout_s: float, *, endpoint_for_errors: str) -> None:
        self.current: KeyValue | None = None
        self.new_value: bytes | None = None
        self._key = to_bytes(key)
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + timeout_s
        self._endpoint = endpoint_for_errors
        self._conflicts = 0

    @property
    def value(self) -> bytes | None:
        return None if self.current is None else self.current.value

    async def await_before_deadline(self, value: Awaitable[Text | None]) -> Text | None:
        try:
            async with asyncio.timeout(self._deadline - time.monotonic()) as timeout:
                return await value
        except TimeoutError:
            if timeout.expired():
                raise self._timeout_error() from None
            raise

    def build_txn(self, txn: _Transaction, value: Text | None) -> _Transaction:
        revision, lease = (0, 0) if self.current is None else (self.current.mod_revision, self.current.lease)
        self.new_value = None if value is None else to_bytes(value)
        write = Delete(self._key) if self.new_value is None else Put(self._key, self.new_value, lease)
        return txn.when(Compare.mod(self._key) == revision).then(write).otherwise(Get(self._key))

    def record_result(self, result: TxnResult) -> bool:
        """Return whether the write succeeded. After a conflict, keep the current value for the next attempt."""
        if not result.succeeded:
            (read,) = result.results
            assert isinstance(read, RangeResult)
            self.current = next(iter(read), None)
            self._conflicts += 1
        return result.succeeded

    def backoff_s(self) -> float:
        return random.uniform(0, min(self._conflicts * _BACKOFF_STEP_S, _BACKOFF_MAX_S, self.remaining_s()))  # noqa: S311

    def remaining_s(self) -> float:
        remaining_s = self._deadline - time.monotonic()
        # A retry at the last moment would time out in flight, turning a certain failure into an unknown outcome.
        if remaining_s > (min(1.0, self._timeout_s / 10) if self._conflicts else 0):
            return remaining_s
        raise self._timeout_error()

    def _timeout_error(self) -> DeadlineExceeded:
        message = f"{to_printable(self._key)} was not updated within {self._timeout_s} s ({self._conflicts} conflicts)"
        return DeadlineExceeded(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=self._endpoint)
