"""The budget of one step of the watch hub, and the encoded pieces that the step's responses share."""

from collections.abc import Sequence
from typing import Final

from kvproto.etcd.rpc_pb2 import ResponseHeader, WatchResponse

from kvstore.api.backend import StateBackend

# Each call of `WatchHub.step` has a budget: the number of responses that it may build. Its other work is charged to the
# same budget, and these constants say how many responses that work counts as.
_BYTES_PER_RESPONSE: Final = 16 << 10  # assembling this much counts as one more response
_PAGE_COST: Final = 16  # the fixed cost of fetching a history page, in responses; its rows cost extra
_ROWS_PER_RESPONSE: Final = 4  # reading this many history rows counts as one response


class StepResponses:
    """Counts the responses that one call of `WatchHub.step` builds, and lets its streams reuse each other's work.

    Attributes:
        budget: How many more responses the current step may build.
    """

    def __init__(self, backend: StateBackend) -> None:
        self._backend = backend
        self.budget = 0
        # Responses that other watches can reuse in this step, encoded without a watch id, by (feed, first revision).
        self._shared: dict[tuple[object, int], bytes] = {}
        self._cached_header = b""
        self._cached_header_revision = 0

    def begin_step(self, budget: int) -> None:
        """Start a step that may build `budget` responses."""
        self.budget = budget
        self._cached_header = b""
        self._cached_header_revision = 0

    def end_step(self) -> None:
        """Drop the shared responses, which the next step's events would make incomplete."""
        self._shared.clear()

    def encode_header(self, revision: int) -> bytes:
        """Return an encoded `WatchResponse` with only a header, and count it against this step's response budget."""
        self.budget -= 1
        if self._cached_header_revision != revision:
            cluster_id, member_id, raft_term = self._backend.header_fields()
            header = ResponseHeader(cluster_id=cluster_id, member_id=member_id, raft_term=raft_term, revision=revision)
            self._cached_header = WatchResponse(header=header).SerializeToString()
            self._cached_header_revision = revision
        return self._cached_header

    def share(self, feed: object, revision: int, response: bytes) -> None:
        """Offer a response, which has all events of `feed` from `revision` on, to the feed's other watches."""
        self._shared[feed, revision] = response

    def reuse(self, feed: object, revision: int) -> bytes | None:
        """Return the response that was passed to `share` in this step, if any, and count it against the budget."""
        response = self._shared.get((feed, revision))
        if response is not None:
            self.budget -= 1
        return response

    def charge_bytes(self, size_bytes: int) -> None:
        """Charge the budget for assembling `size_bytes` of responses."""
        self.budget -= size_bytes // _BYTES_PER_RESPONSE

    def charge_page(self, *, rows: int) -> None:
        """Charge the budget for reading a page of the history."""
        self.budget -= _PAGE_COST + rows // _ROWS_PER_RESPONSE


def fragments(prefix: bytes, encoded: Sequence[bytes], *, bytes_max: int) -> list[bytes]:
    """Split events into responses, setting `fragment` on all but the last."""
    fragment_flag = WatchResponse(fragment=True).SerializeToString()
    responses: list[bytes] = []
    part: list[bytes] = []
    size = 0
    for event in encoded:
        if part and size + len(event) > bytes_max:
            responses.append(b"".join((prefix, fragment_flag, *part)))
            part = []
            size = 0
        part.append(event)
        size += len(event)
    responses.append(b"".join((prefix, *part)))
    return responses
