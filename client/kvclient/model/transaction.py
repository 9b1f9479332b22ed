"""Comparisons and operations for atomic if/then/else transactions (etcd's `KV.Txn`).

    txn = client.txn().when(Compare.value("lock") == "free", Compare.mod("lock") < 17)
    result = txn.then(Put("lock", "mine")).otherwise(Get("lock")).commit()

`Compare.value("k") == "v"` is not a bool but a `Comparison`, which the server evaluates on commit.
"""

from dataclasses import dataclass
from typing import Any, Final, Generic, Literal, Self, TypeVar, cast

from kvclient.model.arguments import Duration, LeaseRef, to_lease_id, to_ttl_s
from kvclient.model.keys import KeyRange, Text, key_or_prefix, to_bytes
from kvclient.model.misuse import Reminder
from kvclient.model.results import V
from kvclient.model.values import Codec, check_codec, is_ordered_as_bytes

TXN_OPERATIONS_MAX: Final = 128  # the default of --max-txn-ops, in both kvstore and etcd

Target = Literal["VALUE", "VERSION", "CREATE", "MOD", "LEASE"]
Relation = Literal["EQUAL", "NOT_EQUAL", "GREATER", "LESS"]
_Operand = TypeVar("_Operand")


@dataclass(frozen=True, slots=True)
class Comparison:
    """A condition on one key, created with `Compare` and passed to `when`."""

    key: bytes
    target: Target
    relation: Relation
    operand: Any  # a number, or a value that the client has yet to encode

    def __bool__(self) -> bool:
        raise TypeError(f"{self} is evaluated by the server and has no truth value; pass it to when()")


class _Field(Generic[_Operand]):
    """The left side of a comparison. Its operators return a `Comparison`."""

    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: Text, target: Target) -> None:
        self._key = to_bytes(key)
        self._target = target

    def __eq__(self, operand: _Operand) -> Comparison:  # type: ignore[override]
        return self._compare("EQUAL", operand)

    def __ne__(self, operand: _Operand) -> Comparison:  # type: ignore[override]
        return self._compare("NOT_EQUAL", operand)

    def __gt__(self, operand: _Operand) -> Comparison:
        return self._compare("GREATER", operand)

    def __lt__(self, operand: _Operand) -> Comparison:
        return self._compare("LESS", operand)

    def _compare(self, relation: Relation, operand: _Operand) -> Comparison:
        if self._target == "VALUE":
            if operand is None:
                raise TypeError("a missing key has no value to compare; use Compare.absent or Compare.exists")
            return Comparison(self._key, "VALUE", relation, operand)
        if self._target == "LEASE":
            return Comparison(self._key, "LEASE", relation, to_lease_id(cast("LeaseRef", operand)))
        if not isinstance(operand, int):
            raise TypeError(f"{self._target.lower()} must be compared with a number, not with {operand!r}")
        return Comparison(self._key, self._target, relation, operand)


class Compare:
    """Creates comparisons such as `Compare.version("k") > 3`. The operators are `==`, `!=`, `<` and `>`."""

    @staticmethod
    def value(key: Text) -> _Field[Any]:
        """Compare the key's stored bytes. If the key does not exist, every comparison is false, even `!=`.

        `<` and `>` are allowed only if the client's value format is `BYTES` or `TEXT`, and the operand is str or bytes.
        They compare bytes, not numbers: `"9" > "50"` is true, even if the key is a counter written by `incr`.

        To compare numbers, either store them padded with zeros to a fixed width, or compare them in Python. For
        example, test the value inside the function that you pass to `update`, or test the result of `incr`.
        """
        return _Field(key, "VALUE")

    @staticmethod
    def version(key: Text) -> _Field[int]:
        """Compare the number of puts since the key was created, which is 0 for a missing key."""
        return _Field(key, "VERSION")

    @staticmethod
    def create(key: Text) -> _Field[int]:
        """Compare the revision that created the key, which is 0 for a missing key."""
        return _Field(key, "CREATE")

    @staticmethod
    def mod(key: Text) -> _Field[int]:
        """Compare the revision that last modified the key, which is 0 for a missing key."""
        return _Field(key, "MOD")

    @staticmethod
    def lease(key: Text) -> _Field[LeaseRef]:
        """Compare the id of the key's lease, which is 0 if it has none."""
        return _Field(key, "LEASE")

    @staticmethod
    def exists(key: Text) -> Comparison:
        """Require that the key exists."""
        return Compare.version(key) > 0

    @staticmethod
    def absent(key: Text) -> Comparison:
        """Require that the key does not exist."""
        return Compare.version(key) == 0


@dataclass(frozen=True)  # with `slots`, `Put[str](...)` would raise TypeError on Python 3.11
class Put(Generic[V]):
    """Sets `key` to `value`, with a `lease` or a `ttl` as in `Client.put`. Produces a `PutResult`."""

    key: Text
    value: V | str
    lease: LeaseRef | None = None
    ttl: Duration | None = None

    def __post_init__(self) -> None:
        if to_ttl_s(self.ttl) and to_lease_id(self.lease):
            raise ValueError("lease and ttl are mutually exclusive")


@dataclass(frozen=True, slots=True)
class Get:
    """Reads `key`, or with `prefix=True` all keys that start with `key`. Produces a `RangeResult`."""

    key: Text
    prefix: bool = False

    @property
    def key_range(self) -> KeyRange:
        """The keys to read."""
        return key_or_prefix(self.key, prefix=self.prefix)


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes `key`, or with `prefix=True` all keys that start with `key`. Produces a `DeleteResult`."""

    key: Text
    prefix: bool = False

    @property
    def key_range(self) -> KeyRange:
        """The keys to delete."""
        return key_or_prefix(self.key, prefix=self.prefix)


@dataclass(frozen=True, slots=True)
class Increment:
    """Adds `by` to the counter `key`, as `Client.incr` does. Produces the new value. etcd lacks this operation."""

    key: Text
    by: int = 1


Operation = Put[V] | Get | Delete | Increment


class TransactionBuilder(Generic[V]):
    """Collects the parts of a transaction. Each method appends and returns `self` for chaining."""

    def __init__(self, namespace: bytes = b"", values: Codec[V] | None = None) -> None:
        self.codec = check_codec(values)
        self.namespace = namespace  # a prefix for every key
        self.comparisons: list[Comparison] = []
        self.success: list[Operation[V]] = []
        self.failure: list[Operation[V]] = []

    def __bool__(self) -> bool:
        raise TypeError("a transaction has no truth value before it has run; test the result of commit()")

    def when(self, *comparisons: Comparison) -> Self:
        """Add conditions built with `Compare`. The `then` branch runs if all are true or there are none.

        Raises:
            TypeError: If an argument is not a `Comparison`, or uses `<` or `>` on a value that does not sort as bytes.
        """
        for comparison in comparisons:
            if not isinstance(comparison, Comparison):
                raise TypeError(f"when() takes comparisons such as Compare.value('k') == 'v', not {comparison!r}")
            if comparison.target == "VALUE" and comparison.relation in ("GREATER", "LESS"):
                self._require_byte_order(comparison.operand)
        self.comparisons.extend(comparisons)
        return self

    def _require_byte_order(self, operand: object) -> None:
        """Raise TypeError unless `<` and `>` on the stored bytes would order the values as the user expects."""
        if not is_ordered_as_bytes(self.codec) or not isinstance(operand, str | bytes):
            raise TypeError(
                f"cannot compare a value with {operand!r} by < or >, because the server orders the stored bytes, in "
                "which 9 comes after 50; test the value in the function of client.update(), or get() it and require "
                "Compare.mod(key) == kv.mod_revision"
            )

    def then(self, *operations: Operation[V]) -> Self:
        """Add operations to run, in order, if all comparisons are true.

        Raises:
            TypeError: If an argument is not an operation.
        """
        self._add(self.success, operations)
        return self

    def otherwise(self, *operations: Operation[V]) -> Self:
        """Add operations to run, in order, if any comparison is false.

        Raises:
            TypeError: If an argument is not an operation.
        """
        self._add(self.failure, operations)
        return self

    def _add(self, branch: list[Operation[V]], operations: tuple[Operation[V], ...]) -> None:
        for operation in operations:
            if not isinstance(operation, Put | Get | Delete | Increment):
                raise TypeError(f"a transaction accepts Put, Get, Delete and Increment, not {operation!r}")
        branch.extend(operations)


class ClientTransaction(TransactionBuilder[V]):
    """The base of `Transaction` and `AsyncTransaction`.

    If a transaction has operations but is never committed, it issues a warning when it is garbage collected.
    """

    _reminder: Reminder | None = None  # warns if `commit` is never called; created with the first operation

    def _add(self, branch: list[Operation[V]], operations: tuple[Operation[V], ...]) -> None:
        super()._add(branch, operations)
        if operations and self._reminder is None:
            self._reminder = Reminder("a transaction was never committed, so it did nothing; call commit()")

    def _note_commit(self) -> None:
        if self._reminder is not None:
            self._reminder.dismiss()
