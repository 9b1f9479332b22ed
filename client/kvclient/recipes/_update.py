"""Optimistic read-modify-write of one key: read it, compute a value, and write that only if the key is unchanged."""

import asyncio
import enum
import random
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

from kvclient._connection.clock import monotonic
from kvclient._connection.contention import WINDOW_MIN_S, Contention
from kvclient.errors import Code, DeadlineExceeded
from kvclient.model.arguments import Duration, to_ttl_s
from kvclient.model.keys import Text, to_bytes, to_printable
from kvclient.model.results import KeyValue, RangeResult, TxnResult, V
from kvclient.model.transaction import Compare, Delete, Get, Put, TransactionBuilder
from kvclient.model.values import Codec, decode_value, encode_value


class Deletion(enum.Enum):
    """The type of `DELETE`."""

    DELETE = "delete"


DELETE: Final = Deletion.DELETE
"""What the function of `Client.update` returns to delete the key."""

# An updater maps the current value (None if the key is absent) to the new one.
Updater = Callable[[V | None], V | str | Deletion]
AsyncUpdater = Callable[[V | None], V | str | Deletion | Awaitable[V | str | Deletion]]
T = TypeVar("T")
_Transaction = TypeVar("_Transaction", bound=TransactionBuilder)

# A failed transaction returns the current value. The client that lost the race can therefore retry in one round trip,
# whereas the winner's next update takes two (a read and a write). So a client that updates in a loop cannot starve the
# others. If the retry fails too, the client waits for its turn, and reads the key again.
ATTEMPTS_PER_READ: Final = 2
_WINDOW_MAX_S: Final = 1.0
_WINDOW_GROWTH: Final = 1.5  # per conflict
_WINDOW_DECAY: Final = 0.9  # per success


class UpdateState(Generic[V]):
    """The state of one update across its attempts."""

    def __init__(
        self,
        key: Text,
        timeout_s: float,
        contended: dict[bytes, Contention],
        *,
        prefix: bytes,
        caller: object,
        endpoint_for_errors: str,
        values: Codec[V],
        ttl: Duration | None,
        keeps_lease: bool,
    ) -> None:
        self._values = values
        self._ttl_s = to_ttl_s(ttl)
        self._keeps_lease = keeps_lease  # whether the TTL is only for a missing key
        self.current: KeyValue | None = None
        self.new_value: V | None = None
        self._key = to_bytes(key)
        self._timeout_s = timeout_s
        self._deadline = monotonic() + timeout_s
        self._endpoint = endpoint_for_errors
        self._conflicts = 0
        self._attempted_at = 0.0
        self._contended = contended
        self._stored_key = prefix + self._key
        self._caller = caller
        self._contention: Contention | None = None  # set while this update has the turn

    @property
    def value(self) -> V | None:
        return None if self.current is None else decode_value(self._values, self._key, self.current.value)

    async def await_before_deadline(self, value: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(self._deadline - monotonic()) as timeout:
                return await value
        except TimeoutError:
            if timeout.expired():
                raise self._timeout_error() from None
            raise

    def build_txn(self, txn: _Transaction, value: V | str | Deletion | None) -> _Transaction:
        if value is None:
            raise TypeError(
                f"the function that updates {to_printable(self._key)} returned None, so nothing was written; return "
                "the new value (methods such as list.append do not), or kvclient.DELETE to delete the key"
            )
        revision, lease = (0, 0) if self.current is None else (self.current.mod_revision, self.current.lease)
        raw = None if isinstance(value, Deletion) else encode_value(self._values, value)
        self.new_value = None if raw is None else decode_value(self._values, self._key, raw)
        ttl_s = 0 if revision and self._keeps_lease else self._ttl_s
        write = Delete(self._key) if raw is None else Put(self._key, raw, 0 if ttl_s else lease, ttl_s or None)
        self._attempted_at = monotonic()
        return txn.when(Compare.mod(self._key) == revision).then(write).otherwise(Get(self._key))

    def record_result(self, result: TxnResult) -> bool:
        """Return whether the write succeeded. After a conflict, keep the current value for the next attempt."""
        if not result.succeeded:
            (read,) = result.results
            assert isinstance(read, RangeResult)
            self.current = next(iter(read), None)
            self._conflicts += 1
        if (contention := self._contention) is not None:
            # Contention slows the attempts down, so their duration is a good first guess at the window that is needed.
            attempt_s = monotonic() - self._attempted_at
            window_s = (
                contention.window_s * _WINDOW_DECAY
                if result.succeeded
                else max(contention.window_s, attempt_s) * _WINDOW_GROWTH
            )
            contention.window_s = min(max(window_s, WINDOW_MIN_S), _WINDOW_MAX_S)
        return result.succeeded

    @property
    def is_contended(self) -> bool:
        """Whether the update must `wait_for_turn` and later `end_turn`. Unlike those, this works on any thread."""
        return self._conflicts > 0 or self._stored_key in self._contended

    async def wait_for_turn(self) -> None:
        """Wait until the next attempt is due."""
        if self._contention is None:
            if self._stored_key not in self._contended or self._contended[self._stored_key].is_over:
                for key in [key for key, contention in self._contended.items() if contention.is_over]:
                    del self._contended[key]
                if not self._conflicts:
                    return
            contention = self._contended.setdefault(self._stored_key, Contention())
            if contention.owner == self._caller:
                return  # the function of an update that has the turn updates the same key
            await self.await_before_deadline(contention.turn.acquire())
            self._contention = contention
            contention.owner = self._caller
        if self._contention.window_s > WINDOW_MIN_S:
            window_s = min(self._contention.window_s, self.remaining_s() / 4)
            await asyncio.sleep(random.uniform(0, window_s))  # noqa: S311

    async def end_turn(self) -> None:
        """Let the next update go ahead."""
        contention, self._contention = self._contention, None
        if contention is not None:
            contention.owner = None
            contention.used_at = monotonic()
            contention.turn.release()

    def remaining_s(self) -> float:
        remaining_s = self._deadline - monotonic()
        # A retry at the last moment would time out in flight, turning a certain failure into an unknown outcome.
        if remaining_s > (min(1.0, self._timeout_s / 10) if self._conflicts else 0):
            return remaining_s
        raise self._timeout_error()

    def _timeout_error(self) -> DeadlineExceeded:
        message = f"{to_printable(self._key)} was not updated within {self._timeout_s} s ({self._conflicts} conflicts)"
        return DeadlineExceeded(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=self._endpoint)
