"""The result backend."""

import logging
import math
import time
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, ClassVar, Final

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from kombu.utils.encoding import ensure_bytes

from kvclient import errors
from kvclient.celery.store import OUTAGE_ERRORS, RETRY_INTERVAL_S, OpenDirectory, Store, Url, shared_store

logger = logging.getLogger(__name__)

_PREFIX: Final = b"results/"
_TIMEOUT_S: Final = 60.0  # outlasts a short outage


class Backend(KeyValueStoreBackend):
    """Keeps each result under a key, which a lease deletes after `result_expires`."""

    open_directory: ClassVar[OpenDirectory | None] = None

    supports_autoexpire = True
    supports_native_join = True
    # Chords are joined by Celery's task `chord_unlock`. With a counter, the last task of a header waits for the others'
    # results, which in a nested chord may need its own process. And a task that is delivered again would count twice.
    implements_incr = False

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url=url, **options)
        self._url = Url.parse(url or "kvstore://")

    @cached_property
    def _store(self) -> Store:
        return shared_store(self._url, type(self).open_directory)

    def get(self, key: bytes | str) -> bytes | None:
        found = self._store.client.get(_PREFIX + ensure_bytes(key), timeout=_TIMEOUT_S)
        return None if found is None else found.value

    def mget(self, keys: Iterable[bytes | str]) -> list[bytes | None]:
        keys = list(keys)
        try:
            rows = self._store.client.get_many([_PREFIX + ensure_bytes(key) for key in keys], timeout=_TIMEOUT_S)
        except errors.ResourceExhausted:  # together they exceed what one request may return
            return [self.get(key) for key in keys]
        return [None if row is None else row.value for row in rows]

    def set(self, key: bytes | str, value: bytes | str) -> None:
        full_key, raw = _PREFIX + ensure_bytes(key), ensure_bytes(value)
        try:
            if self.expires:
                self._store.put_expiring(full_key, raw, ttl_s=math.ceil(self.expires), timeout_s=_TIMEOUT_S)
            else:
                self._store.client.put(full_key, raw, timeout=_TIMEOUT_S)
        except (errors.InvalidArgument, errors.ResourceExhausted) as error:
            raise exceptions.BackendStoreError(f"the store rejected a result of {len(raw):,} bytes: {error}") from error

    def _store_result(self, task_id: str, *arguments: Any, **options: Any) -> Any:
        """Wait out an outage of any length. After an error, Celery would record a failure and acknowledge the task."""
        while True:
            try:
                return super()._store_result(task_id, *arguments, **options)
            except (errors.Unavailable, errors.DeadlineExceeded, errors.UnknownOutcome) as error:
                logger.warning("cannot store a result; retrying", extra={"task_id": task_id, "error": str(error)})
                time.sleep(RETRY_INTERVAL_S)

    def delete(self, key: bytes | str) -> None:
        self._store.client.delete(_PREFIX + ensure_bytes(key), timeout=_TIMEOUT_S)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> dict[str, Any]:
        """Return a task's result once it is ready. Unlike the base class, wake as soon as it is stored."""
        self._ensure_not_eager()
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        meta: dict[str, Any] = self.get_task_meta(task_id)
        if meta["status"] in states.READY_STATES:
            return meta
        with self._store.client.watch(_PREFIX + self.get_key_for_task(task_id)) as watch:
            while (meta := self.get_task_meta(task_id))["status"] not in states.READY_STATES:
                if on_interval is not None:
                    on_interval()
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    raise exceptions.TimeoutError("The operation timed out.")
                watch.next(timeout=min(interval, left_s))
        return meta

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, OUTAGE_ERRORS)

    def as_uri(self, include_password: bool = False) -> str:
        return self._url.to_text(mask=None if include_password else "**")

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})
