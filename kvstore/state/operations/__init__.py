"""The operations of a transaction that etcd lacks.

What such an operation writes depends on the stored data. So that a rejection still needs no rollback, it runs on a
`Draft` while the transaction is planned, and its writes reach the key space when the transaction is executed. It sees
the state before the transaction, with the writes of earlier extensions. No put or delete may write the same keys.

A new operation needs the fields `request_NAME` in `RequestOp` and `response_NAME` in `ResponseOp`, an entry in
`EXTENSIONS`, and rules in `kvstore.state.validation` and `kvstore.state.permissions`.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from kvstore.state.draft import Draft
from kvstore.state.operations.increment import plan_increment
from kvstore.state.operations.queue import QueueStep, rows_added_by_step


class Extension(NamedTuple):
    """The rules for one type of operation.

    Attributes:
        plan: Runs a request and returns the response, or raises `RequestRejected`.
        added_rows: Estimates the keys and values that a request adds, for the quota.
    """

    response_field: str
    plan: Callable[[Draft, Any], Message]
    added_rows: Callable[[Any], tuple[list[bytes], list[bytes]]]


EXTENSIONS: Final = {
    "request_count": Extension("response_count", Draft.count, lambda _: ([], [])),
    "request_lease_grant": Extension("response_lease_grant", Draft.grant, lambda _: ([b""], [])),
    "request_increment": Extension("response_increment", plan_increment, lambda request: ([request.key], [])),
    "request_queue": Extension("response_queue", lambda draft, step: QueueStep(draft, step).plan(), rows_added_by_step),
}
