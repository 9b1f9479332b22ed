"""The broker: a kombu transport, which is one connection, and its channels.

Background threads wait for the store, in `Fetcher` and `Mailbox`. They wake the connection's own thread through a
socket, and that thread runs the consumers' callbacks: in `drain_events`, or in the worker's event loop.
"""

import logging
import math
import os
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final
from uuid import uuid4

from kombu.transport import base, virtual

import kvclient
from kvclient import errors
from kvclient.celery import mailbox, messages, queues
from kvclient.celery.bindings import Binding, read_bindings
from kvclient.celery.mailbox import Mailbox
from kvclient.celery.messages import MessageRejected, Payload
from kvclient.celery.queues import Fetcher, PriorityQueues
from kvclient.celery.store import OUTAGE_ERRORS, OpenDirectory, Url, shared_store
from kvclient.types import Job

logger = logging.getLogger(__name__)

_DEFAULT_TTL_S: Final = 10
_ACK_THREADS: Final = 4  # concurrent acknowledgements share a request and an fsync


@dataclass(frozen=True, slots=True)
class _Consumer:
    queue: str
    no_ack: bool
    callback: Callable[[virtual.Message], object]


class Channel(virtual.Channel):
    """Publishes, consumes and acknowledges. An unacknowledged message is a job whose claim the client renews."""

    supports_fanout = True
    body_encoding = None

    def __init__(self, connection: "Transport", **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport = connection
        self._client = connection.kv
        self._queues = PriorityQueues(self._client, ttl_s=connection.ttl_s)
        self._fetcher = Fetcher(self._queues, on_ready=connection.wake)
        self._pid = os.getpid()
        self._declared: dict[str, dict[str, Any]] = {}  # the options of each queue
        self._consumers_by_tag: dict[str, _Consumer] = {}
        self._unacked: dict[str, Job[bytes]] = {}  # by delivery tag

    # Queues and bindings

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def _new_queue(self, queue: str, **options: Any) -> None:
        self._declared.setdefault(queue, options)

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        binding, mailboxes = self._binding(queue, exchange, routing_key), self._transport.mailboxes
        if queue not in mailboxes and self._should_be_mailbox(binding):
            ttl_s, wake = self._transport.ttl_s, self._transport.wake
            mailboxes[queue] = Mailbox(self._client, queue, ttl_s=ttl_s, on_message=wake)
        if queue in mailboxes:
            mailboxes[queue].bind(binding)
        else:
            binding.save(self._client)

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        binding = self._binding(queue, exchange, routing_key)
        if queue in self._transport.mailboxes:
            self._transport.mailboxes[queue].unbind(binding)
        else:
            self._client.delete(binding.key)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self._size(queue):
            return
        self._declared.pop(queue, None)
        if queue in self._transport.mailboxes:
            self._transport.mailboxes.pop(queue).close()
            return
        for binding in read_bindings(self._client):
            if binding.queue == queue:
                self._client.delete(binding.key)
        self._queues.purge(queue)

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        for binding in read_bindings(self._client, exchange):
            self._client.delete(binding.key)
        self.state.exchanges.pop(exchange, None)

    def get_table(self, exchange: str) -> list[tuple[str, str | None, str]]:
        return [(each.routing_key, each.pattern, each.queue) for each in read_bindings(self._client, exchange)]

    def _binding(self, queue: str, exchange: str | None, routing_key: str) -> Binding:
        exchange = exchange or "amq.direct"
        kind = self.typeof(exchange)
        _, pattern, _ = kind.prepare_bind(queue, exchange, routing_key or "", None)
        return Binding(exchange, kind.type, routing_key or "", pattern, queue)

    def _should_be_mailbox(self, binding: Binding) -> bool:
        """Tell whether a queue is its connection's own. Others share some temporary queues, such as `SimpleBuffer`."""
        options = self._declared.get(binding.queue, {})
        is_temporary = bool(options.get("auto_delete") or options.get("exclusive"))
        expires = "x-expires" in (options.get("arguments") or {})
        return is_temporary and (expires or binding.exchange_type == "fanout")

    def _size(self, queue: str) -> int:
        if queue in self._transport.mailboxes:
            return len(self._transport.mailboxes[queue].messages)
        return self._queues.size(queue)

    def _purge(self, queue: str) -> int:
        if queue not in self._transport.mailboxes:
            return self._queues.purge(queue)
        count = self._size(queue)
        self._transport.mailboxes[queue].messages.clear()
        return count

    # Publishing

    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **_: Any) -> None:
        """Store a message in each queue that it is routed to, or raise `MessageRejected`."""
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        raw, priority = messages.encode(message), self._get_message_priority(message)
        for queue, lease_id in self._route(exchange, routing_key).items():
            try:
                if lease_id:
                    mailbox.send(self._client, queue, raw, lease_id=lease_id)
                else:
                    self._queues.put(queue, raw, priority=priority, delay_s=messages.delay_s(message))
            except (errors.InvalidArgument, errors.ResourceExhausted) as error:
                raise MessageRejected(
                    f"the store rejected a message of {len(raw):,} bytes for {queue!r}: {error}. A message must fit in "
                    "--max-request-bytes (by default 1.5 MiB) and in the quota; pass large data by reference"
                ) from error

    def _route(self, exchange: str, routing_key: str) -> dict[str, int]:
        """Return the names of the recipients, each with its lease if it is a mailbox, or else 0."""
        if not exchange:
            return {routing_key: 0}
        recipients = {}
        for binding, lease_id in read_bindings(self._client, exchange).items():
            table = [(binding.routing_key, binding.pattern, binding.queue)]
            if self.exchange_types[binding.exchange_type].lookup(table, exchange, routing_key or "", None):
                recipients[binding.queue] = lease_id
        return recipients

    # Consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._fetcher.set_limit(prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[virtual.Message], object], consumer_tag: str, **_: Any
    ) -> None:
        self._consumers_by_tag[consumer_tag] = _Consumer(queue, no_ack, callback)
        self._on_consumers_changed()

    def basic_cancel(self, consumer_tag: str) -> None:
        if self._consumers_by_tag.pop(consumer_tag, None) is not None and self._pid == os.getpid():
            self._on_consumers_changed()

    def _on_consumers_changed(self) -> None:
        names = {consumer.queue for consumer in self._consumers_by_tag.values()}
        self._fetcher.set_queues(names - self._transport.mailboxes.keys())
        self._transport.wake()  # a mailbox may have messages already

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> virtual.Message | None:
        if queue in self._transport.mailboxes:
            return self._open_mail(queue)
        while (job := self._fetcher.take_now(queue)) is not None:
            if (message := self._open_job(job, no_ack=no_ack)) is not None:
                return message
        return None

    def next_delivery(self) -> Callable[[], object] | None:
        """Return a consumer's callback with the next message, if one is ready. Raise what has stopped the fetcher."""
        consumers = {consumer.queue: consumer for consumer in self._consumers_by_tag.values()}
        for queue in consumers.keys() & self._transport.mailboxes.keys():
            if (message := self._open_mail(queue)) is not None:
                return partial(consumers[queue].callback, message)
        while (fetched := self._fetcher.pop()) is not None:
            queue, job = fetched
            if (message := self._open_job(job, no_ack=consumers[queue].no_ack)) is not None:
                return partial(consumers[queue].callback, message)
        return None

    def _open_mail(self, queue: str) -> virtual.Message | None:
        unread = self._transport.mailboxes[queue].messages
        while unread:
            try:
                payload = messages.decode(unread.popleft(), delivery_tag=uuid4().hex, is_redelivered=False)
                return self.Message(payload, channel=self)
            except ValueError as error:
                logger.warning("message dropped", extra={"queue": queue, "error": str(error)})
        return None

    def _open_job(self, job: Job[bytes], *, no_ack: bool) -> virtual.Message | None:
        tag = uuid4().hex
        self._unacked[tag] = job
        try:
            payload = messages.decode(job.value, delivery_tag=tag, is_redelivered=job.is_redelivered)
        except ValueError as error:
            self._end(tag, partial(Job.fail, error=error, retry=False))
            return None
        if no_ack:
            self.basic_ack(tag)
        return self.Message(payload, channel=self)

    # Acknowledging

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if multiple and delivery_tag in self._unacked:
            tags = list(self._unacked)
            for earlier in tags[: tags.index(delivery_tag)]:
                self._end(earlier, Job.finish)
        self._end(delivery_tag, Job.finish)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self._end(delivery_tag, queues.requeue if requeue else Job.finish)

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._unacked):
            self._end(tag, queues.requeue)

    def _end(self, delivery_tag: str, step: Callable[[Job[bytes]], object]) -> None:
        job = self._unacked.pop(delivery_tag, None)  # a mailbox's messages need no acknowledgement
        if job is not None:
            self._transport.end_job(job, step)
            self._fetcher.on_job_ended()

    def close(self) -> None:
        """Return the unacknowledged messages to their queues. A forked child leaves them to its parent."""
        if not self.closed and self._pid == os.getpid():
            self._consumers_by_tag.clear()
            self._fetcher.set_queues(set())
            with suppress(errors.KvError):
                self.basic_recover(requeue=True)
        super().close()


class Transport(virtual.Transport):
    """A connection to the broker.

    Its one option, `ttl` in `broker_transport_options`, is the number of seconds after which a dead worker's messages
    return to their queues, and its mailbox goes away.
    """

    Channel = Channel
    open_directory: ClassVar[OpenDirectory | None] = None

    can_parse_url = True
    driver_type = "kvstore"
    driver_name = "kvclient"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )
    connection_errors = (*virtual.Transport.connection_errors, *OUTAGE_ERRORS)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._url = _take_url(client)
        self.ttl_s: float = client.transport_options.get("ttl", _DEFAULT_TTL_S)
        self.mailboxes: dict[str, Mailbox] = {}  # by queue
        self._pid: int | None = None  # of the process that has connected
        self._wakeups: tuple[socket.socket, socket.socket] | None = None  # made on first use, as a producer needs none
        self._loop: Any = None
        self._ack_threads: ThreadPoolExecutor | None = None

    @property
    def kv(self) -> kvclient.Client[bytes]:
        """The process's client for this URL."""
        return shared_store(self._url, type(self).open_directory).client

    def establish_connection(self) -> "Transport":
        self.close_connection(self)  # in a forked child, forget what the parent had
        self.kv.get("bindings", timeout=self.client.connect_timeout)  # finds a wrong address or login now
        self._pid = os.getpid()
        return self

    def verify_connection(self, connection: object) -> bool:
        return self._pid == os.getpid()

    def close_connection(self, connection: object) -> None:
        super().close_connection(connection)
        if self._pid == os.getpid():
            for each in self.mailboxes.values():
                each.close()
            self.unregister_from_event_loop(connection, self._loop)
        for end in self._wakeups or ():
            end.close()
        self.mailboxes = {}
        self._pid = self._wakeups = self._loop = self._ack_threads = None

    def drain_events(self, connection: object, timeout: float | None = None) -> None:
        """Deliver one message, or raise `TimeoutError`."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        self._receiver()  # before looking, or a wakeup could be missed
        while not self._deliver_one():
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise TimeoutError("timed out")
            self._wait_for_wakeup(None if timeout is None else left_s)

    def register_with_event_loop(self, connection: object, loop: Any) -> None:
        self._loop = loop
        self._ack_threads = self._ack_threads or ThreadPoolExecutor(_ACK_THREADS, "kvclient-ack")
        loop.add_reader(self._receiver(), self._on_readable)
        self.wake()

    def unregister_from_event_loop(self, connection: object, loop: Any) -> None:
        if self._ack_threads is not None:
            loop.remove(self._receiver())
            self._ack_threads.shutdown()
        self._loop = self._ack_threads = None

    def wake(self) -> None:
        """Make the connection's thread look for messages. Any thread may call this."""
        if (wakeups := self._wakeups) is not None:
            with suppress(OSError):  # it has unread wakeups, or has closed the connection
                wakeups[1].send(b"\0")

    def end_job(self, job: Job[bytes], step: Callable[[Job[bytes]], object]) -> None:
        """Finish, fail or release a job. An event loop does not wait for that, as it would not with AMQP."""
        if self._ack_threads is not None:
            with suppress(RuntimeError):  # the interpreter is shutting down
                self._ack_threads.submit(_end_or_log, job, step)
                return
        with suppress(errors.JobLost):
            step(job)

    def _on_readable(self) -> None:
        self._wait_for_wakeup(0)
        if self._deliver_one():
            self.wake()  # for the next one, after the loop's other work

    def _deliver_one(self) -> bool:
        for channel in self.channels:
            if (deliver := channel.next_delivery()) is not None:
                self.channels.remove(channel)  # a flood of tasks must not starve remote control
                self.channels.append(channel)
                deliver()
                return True
        return False

    def _receiver(self) -> socket.socket:
        if self._wakeups is None:
            receiver, sender = socket.socketpair()
            sender.setblocking(False)
            self._wakeups = receiver, sender
        return self._wakeups[0]

    def _wait_for_wakeup(self, timeout_s: float | None) -> None:
        receiver = self._receiver()
        if receiver.gettimeout() != timeout_s:
            receiver.settimeout(timeout_s)
        with suppress(TimeoutError, BlockingIOError):
            receiver.recv(4096)

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self._url.to_text(mask=None if include_password else mask)

    def driver_version(self) -> str:
        return kvclient.__version__


def _take_url(connection: Any) -> Url:
    """Return the URL of a `kombu.Connection`. Move its login out of `hostname`, which `inspect stats` reports."""
    text = connection.hostname or ""
    if "://" not in text:  # kombu has failed over to another URL, and split that itself
        port = f":{connection.port}" if connection.port else ""
        text = f"{connection.transport_cls}://{text}{port}/{connection.virtual_host.lstrip('/')}"
    url = Url.parse(text)
    connection.hostname = f"{url.scheme}://{url.location}"
    connection.userid = url.user or connection.userid
    connection.password = url.password or connection.password
    return Url(url.scheme, url.location, connection.userid, connection.password)


def _end_or_log(job: Job[bytes], step: Callable[[Job[bytes]], object]) -> None:
    try:
        step(job)
    except errors.KvError as error:
        logger.warning("message not acknowledged; it may be delivered again", extra={"error": str(error)})
