"""One call as the connection keeps it: how far each side has got, and what either window still allows."""

from collections import deque

from kvstore.http2.messages import MessageReader
from kvstore.http2.request_head import RequestHead

__all__ = ["Stream"]


class Stream:
    """The defaults are those of a call that came in one piece and is answered in one: most calls need no more."""

    # In
    is_new = True
    """Nobody has heard of it: all that came is its head."""
    half_closed = False
    """The client has ended its side."""
    reader: MessageReader | None = None
    messages_received = 0
    receive_window = 0
    """What the client may still send; counted from the first reading on."""
    untaken_bytes = 0
    """Of messages that nobody has worked off yet."""
    head_bytes = 0
    """Of a head that was not remembered from another call."""
    held_bytes = 0
    """What this call has in the connection's count."""

    # Out
    answered = False
    """The headers of the answer have left."""
    queue: deque[memoryview] | None = None
    """What no window had room for yet."""
    trailers: bytes | None = None
    """How the call ends, once the queue is empty."""

    def __init__(self, head: RequestHead, window: int) -> None:
        self.head = head
        self.window = window
        """What we may still send."""
