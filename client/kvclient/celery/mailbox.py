"""Mailboxes: the temporary queues of remote control, events and broadcasts.

A mailbox belongs to one connection. A sender overwrites its key, and the owner's watch sees every write. The key and
the bindings are on the owner's lease, so nothing remains of a worker that has died, and no message is a queue step.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final
from uuid import uuid4

from kvclient import Client, errors
from kvclient.celery.bindings import Binding
from kvclient.celery.store import RETRY_INTERVAL_S, key_part

logger = logging.getLogger(__name__)

_MESSAGES_MAX: Final = 10_000  # beyond this, the oldest unread message is dropped


def send(client: Client[bytes], name: str, raw: bytes, *, lease_id: int) -> None:
    """Send a message to a mailbox, unless it has gone since its binding was read."""
    with suppress(errors.NotFound):
        client.put(_key(name), raw, lease=lease_id)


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
        self._lease = client.lease(ttl_s)
        threading.Thread(target=self._run, name="kvclient-mailbox", daemon=True).start()

    def bind(self, binding: Binding) -> None:
        """Start receiving the messages that match."""
        binding = replace(binding, queue=self._name)
        with self._lock:
            self._restore_lease()
            binding.save(self._client, lease_id=self._lease.lease_id)
            self._bindings.add(binding)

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
            self._lease.release()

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
        if self._lease.is_held or self._closed.is_set():
            return
        self._lease.release()
        self._lease = self._client.lease(self._ttl_s)
        try:
            for binding in self._bindings:
                binding.save(self._client, lease_id=self._lease.lease_id)
        except errors.KvError:
            self._lease.release()  # so that the next call starts again
            raise
