"""The footprint of a valid transaction: the keys and leases in all its branches, and whether it can write.

A footprint is computed without looking at stored data. The node that receives a transaction walks the protobuf message
only once, in `check_txn`. The node's later checks, such as authorization, use the footprint instead of the message.
"""

from typing import Any, Final

from kvproto.etcd.rpc_pb2 import Compare

from kvstore.state.operations import EXTENSIONS
from kvstore.state.transactions.validation import ParsedTxn

# A transaction with more reads than this needs a dry run to measure its cost. With the default limit on the request
# size, the values of this many keys always fit into one response.
_CHEAP_READS_MAX: Final = 10
_VALUE: Final = Compare.VALUE  # cached, because looking up an enum value on a protobuf class is slow


class Footprint:
    """A summary of the transaction `txn`.

    Attributes:
        parts: The comparisons and operations that need a permission, as `permissions.flatten_txn` lists them.
        leases: The ids of the leases that the transaction attaches keys to.
        is_read_only: Whether no branch can write, so that the transaction can bypass the log.
        is_serializable: Whether the transaction has at least one Range operation, and all its Range operations set
            `serializable`. Unlike in etcd, a transaction with only comparisons is linearizable, because the client has
            not asked for a serializable read.
        read_keys: The keys whose values the transaction may read, or None if only a dry run can measure the
            transaction's cost. A dry run is needed if the transaction has a range of keys, a nested transaction, or
            more than `_CHEAP_READS_MAX` reads.
    """

    def __init__(self, txn: ParsedTxn) -> None:
        self.txn = txn
        self.parts: list[Any] = []
        self.leases: set[int] = set()
        self.is_read_only = True

        # `_add` fills in the next four attributes, from which `is_serializable` and `read_keys` are derived.
        self._allows_stale: list[bool] = []  # for each range, whether it is serializable
        self._keys: list[bytes] = []  # the keys whose values may be read
        self._reads = 0  # counts all compares, all extensions, and the other operations that read a value
        self._is_simple = True  # no range of keys and no nested transaction

        self._add(txn)
        self.is_serializable = bool(self._allows_stale) and all(self._allows_stale)
        self.read_keys = self._keys if self._is_simple and self._reads <= _CHEAP_READS_MAX else None

    def _add(self, txn: ParsedTxn) -> None:
        """Add the compares and both branches of `txn`, including its nested transactions."""
        self._reads += len(txn.compares)
        self.parts += txn.compares
        for compare in txn.compares:
            if compare.range_end:
                self._is_simple = False
            if compare.target == _VALUE:
                self._keys.append(compare.key)

        for kind, operation in txn.success + txn.failure:
            if kind == "request_txn":
                self._is_simple = False
                self._add(operation)
                continue
            if kind != "request_range":
                self.is_read_only = False
            if kind in EXTENSIONS:
                self._reads += 1
                self.parts.append(EXTENSIONS[kind].access(operation.request))
                continue

            self.parts.append(operation)
            if kind == "request_put":
                reads_value = operation.prev_kv or operation.ignore_value
                if operation.lease:
                    self.leases.add(operation.lease)
            else:
                reads_value = kind == "request_range" or operation.prev_kv
                if operation.range_end:
                    self._is_simple = False
            if kind == "request_range":
                self._allows_stale.append(operation.serializable)
            if reads_value:
                self._reads += 1
                self._keys.append(operation.key)
