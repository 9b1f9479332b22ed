"""The steps of the job queue that builds up to cluster version 11 had as an operation of transactions.

A queue consisted of ordinary keys, which stay as they are. A step that is still to be applied is refused: this release
would reject it as an unknown operation, and so differ from the replicas that applied it. For the same reason, a node
truncates a log that has steps instead of passing them to a peer, and an archiver takes a new base after them.
"""

from collections.abc import Iterable
from typing import Final

from google.protobuf.unknown_fields import UnknownFieldSet
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import TxnRequest

LAST_VERSION_WITH_STEPS: Final = 11
_FIELD_NUMBER: Final = 37  # reserved in `RequestOp`
REMEDY: Final = (
    "start the cluster with that build, stop the queue's clients, let every node catch up, stop the nodes with "
    "SIGTERM, and upgrade again; if a majority already runs this release, run `kv-admin rebuild --log` on this "
    "directory"
)


def has_step(txn: TxnRequest) -> bool:
    """Return whether any branch of a transaction has a step."""
    for operation in (*txn.success, *txn.failure):
        unknown = UnknownFieldSet(operation)
        if any(unknown[index].field_number == _FIELD_NUMBER for index in range(len(unknown))):
            return True
        if operation.HasField("request_txn") and has_step(operation.request_txn):
            return True
    return False


def any_step_in(batches: Iterable[CommandBatch]) -> bool:
    """Return whether any of the batches, which are in the order of their slots, has a step."""
    for batch in batches:
        if batch.version > LAST_VERSION_WITH_STEPS:  # so are all later ones, which need not be decoded
            return False
        if any(has_step(entry.txn) for entry in batch.entries):
            return True
    return False


def problem(slot: int) -> str:
    """Return why `slot` cannot be applied."""
    return f"slot {slot} holds a queue step, which only the build that wrote it can apply"


def refusal(slot: int) -> str:
    """Return the error message for a step in a node's log."""
    return f"{problem(slot)}: {REMEDY}"
