"""Numbering, timeouts and retries of a node's requests to the leader.

`WriteTracker`, `Renewals` and `Membership` each own a `LeaderRequests`. The owner sends the messages itself. With each
message it stores a *content*: whatever the owner needs for a retry, such as a list of writes or a set of lease ids.
"""

from collections.abc import Callable
from math import inf
from typing import Generic, TypeVar

from kvstore.replica.config import ReplicaConfig

Content = TypeVar("Content")


class LeaderRequests(Generic[Content]):
    """The unanswered messages of one kind: forwarded writes, lease renewals or membership changes.

    A message is never resent unchanged. To retry a message, this class forgets it and passes its content to the
    callback `requeue`. The object that owns this instance, such as `WriteTracker`, later builds a new message from all
    requests that still need an answer, including any new requests. A late answer to the old message still counts,
    because the owner keeps its own record of each request.

    Attributes:
        next_message_id: The id that `track` will return next. Ids increase, even across restarts.
        unanswered: Each message's send time and content, by id, oldest first.
    """

    def __init__(self, config: ReplicaConfig, *, requeue: Callable[[Content], None]) -> None:
        self.next_message_id = config.first_message_id
        self._requeue = requeue
        self.unanswered: dict[int, tuple[float, Content]] = {}

    def track(self, content: Content, now: float) -> int:
        """Start the timeout of a message that is about to be sent, and return its id."""
        message_id = self.next_message_id
        self.next_message_id += 1
        self.unanswered[message_id] = now, content
        return message_id

    def get(self, message_id: int) -> Content | None:
        """Return a message's content, or None if it was answered or retried."""
        if message_id not in self.unanswered:
            return None
        _sent_at, content = self.unanswered[message_id]
        return content

    def pop(self, message_id: int) -> Content | None:
        """Like `get`, but also forget the message."""
        if message_id not in self.unanswered:
            return None
        _sent_at, content = self.unanswered.pop(message_id)
        return content

    def pop_all(self) -> list[Content]:
        """Forget all messages, and return their contents, oldest first."""
        sent, self.unanswered = self.unanswered, {}
        return [content for _, content in sent.values()]

    def forget_oldest_while(self, is_done: Callable[[Content], bool]) -> None:
        """Forget the oldest messages for as long as `is_done` returns True for their content."""
        while self.unanswered:
            oldest_id = next(iter(self.unanswered))
            _sent_at, content = self.unanswered[oldest_id]
            if not is_done(content):
                return
            del self.unanswered[oldest_id]

    def retry(self, message_id: int) -> None:
        """Retry a message, unless it was already answered or retried."""
        if (content := self.pop(message_id)) is not None:
            self._requeue(content)

    def retry_all(self) -> None:
        """Retry all messages, as is needed after a leader change."""
        for content in self.pop_all():
            self._requeue(content)

    def retry_overdue(self, now: float, timeout_s: float) -> None:
        """Retry the messages that were sent at least `timeout_s` ago."""
        while self.next_retry_at(timeout_s) <= now:
            oldest_id = next(iter(self.unanswered))
            self.retry(oldest_id)

    def next_retry_at(self, timeout_s: float) -> float:
        """Return when the oldest message times out, or inf if no message is unanswered."""
        if not self.unanswered:
            return inf
        sent_at, _content = next(iter(self.unanswered.values()))
        return sent_at + timeout_s
