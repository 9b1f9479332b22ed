"""Where a watch stands in the store's history. No I/O.

A watch is resumed by asking for everything from the revision after the last one that came whole; the server keeps its
place for no one. So two things must be exact here: ``next_revision``, which a response moves only past what it proves
to be complete, and what is dropped because it was there before. A response with events is complete up to its last
event: its header may already speak of later revisions whose events are still to come. Only a response without events
says that nothing is missing up to its header's revision.
"""

from collections import deque
from collections.abc import Iterable

from kvproto.etcd import rpc_pb2 as rpc

from kvclient.calls import key_value
from kvclient.decisions import Failure
from kvclient.errors import Code, Compacted, Refused
from kvclient.keys import Interval
from kvclient.results import Event

__all__ = ["Cursor", "Reader"]

COMPACTED = "etcdserver: mvcc: required revision has been compacted"


class Cursor:
    """``next_revision``: the first one that may still bring events; 0 while the watch waits to be told what is now.

    ``has_begun``: a server has agreed once. Those that do not agree later are only the wrong ones.
    ``cluster_id``: the cluster that the revisions refer to; 0 while unknown.
    """

    def __init__(
        self, interval: Interval, *, start_revision: int, prev_kv: bool, puts: bool = True, deletes: bool = True
    ) -> None:
        self.next_revision = start_revision
        self.has_begun = False
        self.cluster_id = 0
        self._request = rpc.WatchCreateRequest(
            key=interval.key,
            range_end=interval.range_end,
            start_revision=start_revision,
            prev_kv=prev_kv,
            progress_notify=True,
            filters=[
                *([] if puts else [rpc.WatchCreateRequest.NOPUT]),
                *([] if deletes else [rpc.WatchCreateRequest.NODELETE]),
            ],
        )

    def request(self) -> bytes:
        """What begins the watch, or goes on with it, on a new stream."""
        self._request.start_revision = self.next_revision
        return rpc.WatchRequest(create_request=self._request).SerializeToString()

    def received(self, response: rpc.WatchResponse, *, endpoint: str) -> tuple[Event, ...] | Failure:
        """The events that are new; or a failure, after which another stream may go on.

        Raises the ``KvError`` after which there is nothing to go on with.
        """
        if response.compact_revision:
            raise Compacted(
                code=Code.OUT_OF_RANGE, text=COMPACTED, endpoint=endpoint, compact_revision=response.compact_revision
            )
        if response.canceled:
            reason = response.cancel_reason or "the server canceled the watch"
            if response.created and not self.has_begun:
                raise Refused(code=Code.INVALID_ARGUMENT, text=reason, endpoint=endpoint)
            return Failure(Code.UNAVAILABLE, reason, endpoint)
        if response.created:
            self.has_begun = True
            self.next_revision = self.next_revision or response.header.revision + 1
            return ()
        if not response.events:
            self.next_revision = max(self.next_revision, response.header.revision + 1)
            return ()
        first = self.next_revision
        self.next_revision = max(first, response.events[-1].kv.mod_revision + 1)
        return tuple(_event(message) for message in response.events if message.kv.mod_revision >= first)


class Reader:
    """What has come and was not handed out yet, and how far the caller is.

    ``revision``: everything up to it has been handed out; whoever keeps it goes on at the next one.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._events: deque[Event] = deque()
        self._complete = revision

    def add(self, events: Iterable[Event], *, complete: int) -> None:
        """More, and the revision up to which nothing is missing now."""
        self._events.extend(events)
        self._complete = complete
        if not self._events:
            self.revision = complete

    def take(self) -> Event | None:
        """The next event, or None if there is none yet."""
        if not self._events:
            return None
        event = self._events.popleft()
        if not self._events:
            self.revision = self._complete
        elif self._events[0].revision != event.revision:
            self.revision = event.revision
        return event


def _event(message: rpc.Event) -> Event:
    changed = message.kv
    return Event(
        key=changed.key,
        revision=changed.mod_revision,
        kv=None if message.type == rpc.Event.DELETE else key_value(changed),
        prev_kv=key_value(message.prev_kv) if message.HasField("prev_kv") else None,
    )
