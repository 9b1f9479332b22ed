"""Catch-up: how a lagging node chooses when, and from which peer, to fetch the decided slots that it has missed.

Most messages carry their sender's `decided_end`, the slot below which the sender knows every decision. A node that sees
a higher `decided_end` than its own sends `CatchUp`. The peer answers in `Learner.serve_catch_up` with a *page*: as many
consecutive decided slots as fit in one message.
"""

from kvstore.paxos.acceptor import size_of
from kvstore.paxos.flow_control import Window
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import AcceptorId, PaxosConfig, Slot


class CatchUpScheduler:
    """Chooses when and from which peer to fetch missing slots, one request at a time.

    An unanswered request is repeated only if it times out. It does not time out while parts of its response are still
    arriving.

    Requests start at `learned_end`, the first slot whose chosen value this node does not know. That is usually the
    node's `decided_end`. It is higher while a chosen value is known but cannot be decided yet, because the value is
    still being written to disk (see `Acceptor.is_safe_to_decide`).
    """

    def __init__(self, config: PaxosConfig, timeouts: AdaptiveTimeouts) -> None:
        self._config = config
        self._timeouts = timeouts
        self.peers_decided_end = Slot(0)  # the highest `decided_end` that any peer has reported
        self._source: AcceptorId | None = None
        self.retry_at: float | None = None  # earliest time of the next request; None means immediately
        self._page_start: Slot | None = None  # the first slot of the request in flight, or None without a request
        self._asked_at: dict[AcceptorId, float] = {}  # when each peer was first asked for `_page_start`
        self._round_trip_s = 0.0  # how long the last page took to arrive
        self.window = Window(config, bytes_max=config.page_bytes_max)
        self._empty_responses = 0

    def record_peer_progress(self, source: AcceptorId, decided_end: Slot) -> None:
        """Record that `source` has decided every slot below `decided_end`."""
        if decided_end > self.peers_decided_end:
            self.peers_decided_end = decided_end
            if self.retry_at is None:
                self._source = source

    def is_idle(self, decided_end: Slot) -> bool:
        """Return whether no peer is known to be ahead of `decided_end`, and no request is outstanding."""
        return decided_end >= self.peers_decided_end and self.retry_at is None

    def start_request(self, *, learned_end: Slot, peers: tuple[AcceptorId, ...], now: float) -> AcceptorId | None:
        """Return the peer to send CatchUp to, or None if no request is due.

        If the previous request has timed out, the next peer in `peers` is chosen.
        """
        if learned_end >= self.peers_decided_end or not peers:
            self.retry_at = None
            self._page_start = None
            self._round_trip_s = 0.0
            self._reset_window()
            return None
        if self.retry_at is not None:
            if now < self.retry_at:
                return None
            if self._page_start is not None:
                self._rotate_source(peers)
        if self._source not in peers:
            self._source = peers[0]
        if self._page_start != learned_end:
            self._page_start = learned_end
            self._asked_at.clear()
        self._asked_at.setdefault(self._source, now)
        election_timeout_s = self._timeouts.election_timeout_s
        self.retry_at = now + min(max(election_timeout_s / 2, 2 * self._round_trip_s), 4 * election_timeout_s)
        return self._source

    def on_partial_response(self, sender: AcceptorId, now: float) -> None:
        """Postpone the request's timeout, because part of a response has arrived from `sender`."""
        if self._page_start is not None and self.retry_at is not None and sender in self._asked_at:
            self.retry_at = max(self.retry_at, now + self._timeouts.election_timeout_s)

    def on_response(
        self, sender: AcceptorId, entries: tuple[DecidedEntry, ...], *, peers: tuple[AcceptorId, ...], now: float
    ) -> None:
        """Handle a response to CatchUp, and determine when and to which peer the next request goes.

        If the response has the requested slots, the next request may be sent immediately. If the response is empty, the
        next request goes to another peer, also immediately. Once every peer has sent an empty response, the next
        request waits until `retry_at`, to avoid a busy loop over the network.

        A late response to an earlier request changes nothing here. Otherwise each late response would trigger an extra
        request, and several requests would be in flight from then on.
        """
        if entries and entries[0].slot == self._page_start and sender in self._asked_at:
            self._source = sender
            self._round_trip_s = now - self._asked_at[sender]
            self.window.add_sample(sum([size_of(entry.value) for entry in entries]), self._round_trip_s)
            self._empty_responses = 0
            self.retry_at = None
            self._page_start = None
        elif not entries and self._page_start is not None and sender == self._source:
            self._page_start = None
            self._rotate_source(peers)
            self._empty_responses += 1
            if self._empty_responses < len(peers):
                self.retry_at = None
            else:
                self._empty_responses = 0

    def next_peer_to_poll(self, peers: tuple[AcceptorId, ...]) -> AcceptorId | None:
        """Return the next peer to ask for new slots, in round-robin order.

        This is used when no slots are known to be missing.
        """
        self._rotate_source(peers)
        return self._source

    def _reset_window(self) -> None:
        self.window = Window(self._config, bytes_max=self._config.page_bytes_max)

    def _rotate_source(self, peers: tuple[AcceptorId, ...]) -> None:
        self._reset_window()  # the limit on the size of a page was tuned to the link to the previous peer
        if self._source in peers:
            self._source = peers[(peers.index(self._source) + 1) % len(peers)]
        else:
            self._source = peers[0] if peers else None
