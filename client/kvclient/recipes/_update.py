"""Optimistic read-modify-write for `Client.update`: read a key, compute a value, and write it if the key is unchanged.

`AsyncClient._update` runs the retry loop, and keeps its state in an `UpdateState`. An attempt *conflicts* if someone
else has written the key since it was read. After repeated conflicts, the key is *contended*. The client's updates of
that key then take *turns*, so that only one runs at a time. If the conflicts continue, each update also sleeps for a
random time before it reads the key. The upper limit of that time is the backoff *window*.
"""

import asyncio
import enum
import random
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

from kvclient._connection.contention import WINDOW_MIN_S, Contention
from kvclient.errors import Code, DeadlineExceeded
from kvclient.model.arguments import Duration, to_ttl_s
from kvclient.model.keys import Text, to_bytes, to_printable
from kvclient.model.results import KeyValue, RangeResult, TxnResult, V
from kvclient.model.transaction import Compare, Delete, Get, Put, TransactionBuilder
from kvclient.model.values import Codec, decode_value, encode_value
from kvclient.shared.clock import monotonic


class Deletion(enum.Enum):
    """The type of `DELETE`."""

    DELETE = "delete"


DELETE: Final = Deletion.DELETE
"""Return this from the function passed to `Client.update` to delete the key."""

# An updater maps the current value (None if the key is absent) to the new one.
Updater = Callable[[V | None], V | str | Deletion]
AsyncUpdater = Callable[[V | None], V | str | Deletion | Awaitable[V | str | Deletion]]
T = TypeVar("T")
_Transaction = TypeVar("_Transaction", bound=TransactionBuilder)

# How many times an update tries to write after each read of the key.
#
# A transaction that fails because of a conflict returns the key's current value. The client that lost the race can
# therefore retry in one round trip, whereas the winner's next update needs two (a read and a write). This head start
# keeps a client that updates in a loop from starving other clients. If the retry fails too, the update backs off (see
# `wait_for_turn`) and reads the key again.
ATTEMPTS_PER_READ: Final = 2

# If a key has had conflicts, an update sleeps for a random time before it reads the key. The *backoff window* is the
# upper limit of that time. These constants control the window's size.
_WINDOW_MAX_S: Final = 1.0
_WINDOW_GROWTH: Final = 1.5  # the factor applied after each conflict
_WINDOW_DECAY: Final = 0.9  # the factor applied after each success


class UpdateState(Generic[V]):
    """The state of one update across its attempts.

    Args:
        contended: The client's contended keys, shared by all its updates.
        prefix: The prefix of the client's namespace.
        caller: The thread or task that makes the update.

    Attributes:
        current: The key as it was last read, or None if it is absent.
        new_value: The value that the latest attempt writes, or None for a deletion.
    """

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
        self._keeps_lease = keeps_lease  # if set, an existing key keeps its lease, and only a new key gets the TTL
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
        # Set while this update has the turn, that is, while the client's other updates of the key wait for it.
        self._contention: Contention | None = None

    @property
    def value(self) -> V | None:
        """The key's decoded value as last read, or None if the key is absent."""
        return None if self.current is None else decode_value(self._values, self._key, self.current.value)

    async def await_before_deadline(self, value: Awaitable[T]) -> T:
        """Await `value`, and raise `DeadlineExceeded` if the update's deadline passes first."""
        try:
            async with asyncio.timeout(self._deadline - monotonic()) as timeout:
                return await value
        except TimeoutError:
            if timeout.expired():
                raise self._timeout_error() from None
            raise

    def build_txn(self, txn: _Transaction, value: V | str | Deletion | None) -> _Transaction:
        """Make `txn` write `value` if the key is unchanged since it was read, and otherwise read the key again."""
        if value is None:
            raise TypeError(
                f"the function that updates {to_printable(self._key)} returned None, so nothing was written; return "
                "the new value, or kvclient.DELETE to delete the key (note that list.append and the like return None)"
            )
        write: Put | Delete
        if isinstance(value, Deletion):
            self.new_value = None
            write = Delete(self._key)
        else:
            raw = encode_value(self._values, value)
            self.new_value = decode_value(self._values, self._key, raw)
            write = self._build_put(raw)

        revision = 0 if self.current is None else self.current.mod_revision
        self._attempted_at = monotonic()
        return txn.when(Compare.mod(self._key) == revision).then(write).otherwise(Get(self._key))

    def _build_put(self, raw: bytes) -> Put:
        """Build a put that either starts a new TTL or keeps the key's lease."""
        keeps_lease = self._keeps_lease and self.current is not None
        if self._ttl_s and not keeps_lease:
            return Put(self._key, raw, ttl=self._ttl_s)
        lease = 0 if self.current is None else self.current.lease
        return Put(self._key, raw, lease)

    def record_result(self, result: TxnResult) -> bool:
        """Return whether the write succeeded.

        After a conflict, `result` contains the key's current value. Store it in `current` for the next attempt.
        """
        if not result.succeeded:
            (read,) = result.results
            assert isinstance(read, RangeResult)
            self.current = next(iter(read), None)
            self._conflicts += 1
        if self._contention is not None:
            self._adjust_window(self._contention, succeeded=result.succeeded)
        return result.succeeded

    def _adjust_window(self, contention: Contention, *, succeeded: bool) -> None:
        """Shrink the backoff window after a success, and grow it after a conflict."""
        attempt_s = monotonic() - self._attempted_at
        if succeeded:
            window_s = contention.window_s * _WINDOW_DECAY
        else:
            # After a conflict, increase the window, which is the longest random sleep before a read. Attempts take
            # longer when contention is high, so start from the duration of this attempt if that exceeds the current
            # window.
            window_s = max(contention.window_s, attempt_s) * _WINDOW_GROWTH
        contention.window_s = min(max(window_s, WINDOW_MIN_S), _WINDOW_MAX_S)

    @property
    def is_contended(self) -> bool:
        """Whether this update has had a conflict, or the client has recorded the key as contended.

        If so, the update must call `wait_for_turn`, and later `end_turn`. This property can be read on any thread.
        """
        return self._conflicts > 0 or self._stored_key in self._contended

    async def wait_for_turn(self) -> None:
        """Wait until the client's earlier updates of this key have finished.

        Then, if the backoff window has grown beyond `WINDOW_MIN_S`, sleep for a random time within the window.
        """
        if self._contention is None:
            earlier_contention = self._contended.get(self._stored_key)
            if earlier_contention is None or earlier_contention.is_over:
                self._forget_past_contention()
                if not self._conflicts:
                    return
            contention = self._contended.setdefault(self._stored_key, Contention())
            if contention.owner == self._caller:
                # This is a nested update: the function that was passed to `update` has called `update` on the same key.
                # The outer update is waiting for this one, so waiting for the outer update would deadlock.
                return
            await self.await_before_deadline(contention.turn.acquire())
            self._contention = contention
            contention.owner = self._caller

        if self._contention.window_s > WINDOW_MIN_S:
            window_s = min(self._contention.window_s, self.remaining_s() / 4)
            await asyncio.sleep(random.uniform(0, window_s))  # noqa: S311

    def _forget_past_contention(self) -> None:
        quiet_keys = [key for key, contention in self._contended.items() if contention.is_over]
        for key in quiet_keys:
            del self._contended[key]

    async def end_turn(self) -> None:
        """Let the next update go ahead."""
        contention = self._contention
        self._contention = None
        if contention is not None:
            contention.owner = None
            contention.used_at = monotonic()
            contention.turn.release()

    def remaining_s(self) -> float:
        """Return the time until the deadline, or raise `DeadlineExceeded` if it is too short for a request."""
        remaining_s = self._deadline - monotonic()
        # After a conflict, do not retry just before the deadline. The request would time out in flight, and the caller
        # would get an unknown outcome instead of a certain failure.
        margin_s = min(1.0, self._timeout_s / 10) if self._conflicts else 0
        if remaining_s > margin_s:
            return remaining_s
        raise self._timeout_error()

    def _timeout_error(self) -> DeadlineExceeded:
        message = f"{to_printable(self._key)} was not updated within {self._timeout_s} s ({self._conflicts} conflicts)"
        return DeadlineExceeded(code=Code.DEADLINE_EXCEEDED, message=message, endpoint=self._endpoint)
