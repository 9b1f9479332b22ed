"""Mailboxes: the temporary queues of remote control, events and broadcasts.

A mailbox belongs to one connection. A sender overwrites its key, and the owner's watch sees every write. The key and
the bindings are on the owner's lease, so nothing remains of a worker that has died, and no message is a queue step.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Final
from uuid import uuid4

from kvclient import Client, errors
from kvclient.celery.bindings import Binding
from kvclient.celery.store import RETRY_INTERVAL_S, is_store_full, key_part
from kvclient.types import Lease

logger = logging.getLogger(__name__)

_MESSAGES_MAX: Final = 10_000  # beyond this, the oldest unread message is dropped


def send(client: Client[bytes], name: str, raw: bytes, *, lease_id: int) -> None:
    """Send a message to a mailbox, unless it has gone since its binding was read, or the store is full."""
    try:
        client.put(_key(name), raw, lease=lease_id)
    except errors.NotFound:
        pass
    except errors.ResourceExhausted as error:
        if not is_store_full(error):
            raise
        # A worker greets the others when it starts. An error would stop it before it could drain the store.
        logger.warning("message dropped, because the store is full", extra={"mailbox": name})


def _key(name: str) -> str:
    return f"mailboxes/{key_part(name)}"


class Mailbox:
    """Collects the `messages` of a temporary queue in a thread, which calls `on_message` after each."""

    def __init__(self, client: Client[bytes], queue: str, *, ttl_s: float, on_message: Callable[[], None]) -> None:
        self.messages: deque[bytes] = deque(maxlen=_MESSAGES_MAX)
        self._client = client
        self._name = f"{queue}.{uuid4().hex}"  # a restarted worker has the name of one whose lease has yet to expire
        self._ttl_s = ttl_s
        self._on_message = on_message
        self._bindings: set[Binding] = set()
        self._lock = threading.Lock()  # over the lease, the watch and the bindings
        self._closed = threading.Event()
        self._watch = client.watch(_key(self._name), deletes=False)
        self._lease: Lease | None = None  # if there is one, all bindings are saved on it
        threading.Thread(target=self._run, name="kvclient-mailbox", daemon=True).start()

    def bind(self, binding: Binding) -> None:
        """Start receiving the messages that match. If the store is full, start once it has room."""
        binding = replace(binding, queue=self._name)
        with self._lock:
            self._bindings.add(binding)
            try:
                if self._lease is not None and self._lease.is_held:
                    self._save([binding], self._lease)
                else:
                    self._restore_lease()
            except errors.ResourceExhausted as error:
                if not is_store_full(error):
                    raise
                logger.warning("mailbox not bound yet", extra={"mailbox": self._name, "error": str(error)})

    def unbind(self, binding: Binding) -> None:
        """Stop receiving the messages that match."""
        binding = replace(binding, queue=self._name)
        with self._lock:
            self._client.delete(binding.key)
            self._bindings.discard(binding)

    def close(self) -> None:
        """Remove the mailbox from the store, or leave that to the expiry of its lease."""
        self._closed.set()
        with self._lock:
            self._watch.close()
            self._release_lease()

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                self._receive()
            except errors.KvError as error:
                logger.warning("mailbox interrupted", extra={"mailbox": self._name, "error": str(error)})
                self._reopen_watch()

    def _receive(self) -> None:
        event = self._watch.next(timeout=RETRY_INTERVAL_S)
        if event is not None:
            self.messages.append(event.value or b"")
            self._on_message()
        with self._lock, suppress(errors.KvError):  # the next call tries again
            self._restore_lease()

    def _reopen_watch(self) -> None:
        while not self._closed.wait(RETRY_INTERVAL_S):
            with self._lock, suppress(errors.KvError):
                self._watch.close()
                if not self._closed.is_set():
                    self._watch = self._client.watch(_key(self._name), deletes=False)
                return

    def _restore_lease(self) -> None:
        """Bind again after an outage. Making Celery reconnect instead would give its running tasks to other workers."""
        if self._closed.is_set() or (self._lease is not None and self._lease.is_held):
            return
        self._release_lease()
        self._lease = self._client.lease(self._ttl_s)
        self._save(self._bindings, self._lease)

    def _save(self, bindings: Iterable[Binding], lease: Lease) -> None:
        try:
            for binding in bindings:
                binding.save(self._client, lease_id=lease.lease_id)
        except errors.KvError:
            self._release_lease()  # so that `_restore_lease` starts again
            raise

    def _release_lease(self) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            lease.release()
