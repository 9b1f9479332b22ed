"""Comparisons and operations for atomic if/then/else transactions (etcd's `KV.Txn`).

    txn = client.txn().when(Compare.value("lock") == "free", Compare.mod("lock") < 17)
    result = txn.then(Put("lock", "mine")).otherwise(Get("lock")).commit()

`Compare.value("k") == "v"` is not a bool but a `Comparison`, which the server evaluates on commit.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, Self

from kvclient.keys import KeyRange, Text, prefix_range, single_key, to_bytes

__all__ = ["Compare", "Comparison", "Delete", "Get", "Operation", "Put", "TransactionBuilder"]

Target = Literal["VALUE", "VERSION", "CREATE", "MOD", "LEASE"]
Relation = Literal["EQUAL", "NOT_EQUAL", "GREATER", "LESS"]


@dataclass(frozen=True, slots=True)
class Comparison:
    """A condition on one key, created with `Compare` and passed to `when`."""

    key: bytes
    target: Target
    relation: Relation
    operand: bytes | int

    def __bool__(self) -> bool:
        raise TypeError(
            f"{self} is compared by the server: pass it to when(); `and`, `if`, `a < b < c` cannot work on it"
        )


class _ValueTarget:
    """A key's value, waiting for what to compare it with."""

    __hash__ = None  # type: ignore[assignment]  # == has another meaning here

    def __init__(self, key: Text) -> None:
        self._key = to_bytes(key)

    def __eq__(self, value: Text) -> Comparison:  # type: ignore[override]  # says what to compare, see above
        return self._compare("EQUAL", value)

    def __ne__(self, value: Text) -> Comparison:  # type: ignore[override]
        return self._compare("NOT_EQUAL", value)

    def __gt__(self, value: Text) -> Comparison:
        return self._compare("GREATER", value)

    def __lt__(self, value: Text) -> Comparison:
        return self._compare("LESS", value)

    def _compare(self, relation: Relation, value: Text) -> Comparison:
        return Comparison(self._key, "VALUE", relation, to_bytes(value))


class _NumberTarget:
    """The left side of a comparison. Its operators return a `Comparison`."""

    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: Text, target: Target) -> None:
        self._key = to_bytes(key)
        self._target = target

    def __eq__(self, number: int) -> Comparison:  # type: ignore[override]
        return self._compare("EQUAL", number)

    def __ne__(self, number: int) -> Comparison:  # type: ignore[override]
        return self._compare("NOT_EQUAL", number)

    def __gt__(self, number: int) -> Comparison:
        return self._compare("GREATER", number)

    def __lt__(self, number: int) -> Comparison:
        return self._compare("LESS", number)

    def _compare(self, relation: Relation, number: int) -> Comparison:
        if not isinstance(number, int):
            raise TypeError(f"{self._target.lower()} is compared with a number, not with {number!r}")
        return Comparison(self._key, self._target, relation, number)


class Compare:
    """Creates comparisons such as `Compare.version("k") > 3`. The operators are `==`, `!=`, `<` and `>`."""

    @staticmethod
    def value(key: Text) -> _ValueTarget:
        """Compare the key's value. If the key does not exist, every comparison is false, even `!=`."""
        return _ValueTarget(key)

    @staticmethod
    def version(key: Text) -> _NumberTarget:
        """Compare the number of puts since the key was created, which is 0 for a missing key."""
        return _NumberTarget(key, "VERSION")

    @staticmethod
    def create(key: Text) -> _NumberTarget:
        """Compare the revision that created the key, which is 0 for a missing key."""
        return _NumberTarget(key, "CREATE")

    @staticmethod
    def mod(key: Text) -> _NumberTarget:
        """Compare the revision that last modified the key, which is 0 for a missing key."""
        return _NumberTarget(key, "MOD")

    @staticmethod
    def lease(key: Text) -> _NumberTarget:
        """Compare the id of the key's lease, which is 0 if it has none."""
        return _NumberTarget(key, "LEASE")

    @staticmethod
    def exists(key: Text) -> Comparison:
        """Require that the key exists."""
        return Compare.version(key) > 0

    @staticmethod
    def absent(key: Text) -> Comparison:
        """Require that the key does not exist."""
        return Compare.version(key) == 0


@dataclass(frozen=True, slots=True)
class Put:
    """Sets `key` to `value` and attaches it to `lease` unless that is 0. Produces a `PutResult`."""

    key: Text
    value: Text
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Get:
    """Reads `key`, or with `prefix` all keys that start with it. Produces a `RangeResult`."""

    key: Text
    prefix: bool = False

    @property
    def key_range(self) -> KeyRange:
        return prefix_range(self.key) if self.prefix else single_key(self.key)


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes `key`, or with `prefix` all keys that start with it. Produces a `DeleteResult`."""

    key: Text
    prefix: bool = False

    @property
    def key_range(self) -> KeyRange:
        return prefix_range(self.key) if self.prefix else single_key(self.key)


Operation = Put | Get | Delete


class TransactionBuilder:
    """Collects the parts of a transaction. Each method appends and returns `self` for chaining."""

    def __init__(self) -> None:
        self.comparisons: list[Comparison] = []
        self.success: list[Operation] = []
        self.failure: list[Operation] = []

    def when(self, *comparisons: Comparison) -> Self:
        """Add comparisons. The `then` branch runs if all are true or there are none."""
        for comparison in comparisons:
            if not isinstance(comparison, Comparison):
                raise TypeError(f"when() takes comparisons such as Compare.value('k') == 'v', not {comparison!r}")
        self.comparisons.extend(comparisons)
        return self

    def then(self, *operations: Operation) -> Self:
        """Add operations to run if all comparisons are true."""
        self.success.extend(_validate_operations(operations))
        return self

    def otherwise(self, *operations: Operation) -> Self:
        """Add operations to run if any comparison is false."""
        self.failure.extend(_validate_operations(operations))
        return self


def _validate_operations(operations: Iterable[Operation]) -> list[Operation]:
    checked = list(operations)
    for operation in checked:
        if not isinstance(operation, Put | Get | Delete):
            raise TypeError(f"a transaction accepts only Put, Get and Delete, not {operation!r}")
    return checked
