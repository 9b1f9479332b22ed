"""Copying and comparing object graphs, without knowing their fields.

A snapshot covers everything that an object refers to, so a field that is added to the core is covered at once. It is a
function that builds a new copy. Equal graphs get the same function, and so do their equal parts, which makes snapshots
small and their comparison free. This is several times as fast as pickle, which also tells apart graphs that differ
only in whether two equal values are one object.

One difference is ignored: the order of a dictionary with integer keys. The core uses those for sets of nodes and for
slots, where the order of insertion can only change the order of messages, and the network does not keep that.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import fields
from enum import Enum
from functools import cache
from random import Random
from types import FunctionType, MethodType
from typing import Any, Final

Snapshot = Callable[[list[Any]], Any]
"""Builds a copy. It appends each mutable object that it makes to the list, where later references find it."""

_ATOMS: Final = frozenset({int, float, bool, str, bytes, type(None)})  # these stand for themselves
_CONTAINERS: Final = frozenset({dict, defaultdict, list, set, deque})


class RepeatedItem(Exception):
    """A queue without a maximum length holds one item twice, which suggests that it can grow for ever."""


class Copy:
    """A new copy of a saved object, in `root`."""

    def __init__(self, snapshot: Snapshot) -> None:
        made: list[Any] = []
        self.root = snapshot(made)
        self._parts = [getattr(part, "__dict__", part) for part in made]
        self._originals = [part.copy() if type(part) in _CONTAINERS else copy(part) for part in self._parts]

    def is_unchanged(self) -> bool:
        """Return whether each part still equals its shallow copy. This is much faster than making a snapshot."""
        return self._parts == self._originals


class Snapshots:
    """Makes snapshots, and returns the same one for equal graphs."""

    def __init__(self) -> None:
        self._by_content: dict[object, Snapshot] = {}
        self._constants: dict[int, Snapshot] = {}  # by the id of an immutable value, which the snapshot keeps alive
        self._references: dict[int, Snapshot] = {}  # by the id of a mutable object in the graph being saved

    def save(self, root: object) -> Snapshot:
        """Return the snapshot of `root`.

        Raises:
            RepeatedItem: See there.
            TypeError: If the graph holds something that cannot be copied.
        """
        self._references = {}
        return self._save(root)

    def _save_all(self, values: Iterable[object]) -> list[Any]:
        reference, constant = self._references.get, self._constants.get
        return [v if type(v) in _ATOMS else reference(id(v)) or constant(id(v)) or self._save(v) for v in values]

    def _save(self, value: Any) -> Snapshot:
        kind = type(value)
        if _is_immutable(kind):
            return self._save_constant(value)
        if kind is tuple:
            key = (_tuple, *self._save_all(value))
        elif kind is MethodType:
            key = (_method, value.__func__, *self._save_all([value.__self__]))
        else:
            self._references[id(value)] = _reference(len(self._references))
            key = self._describe_mutable(value, kind)
        snapshot = self._by_content.get(key)
        if snapshot is None:
            snapshot = self._by_content[key] = key[0](*key[1:])
        return snapshot

    def _describe_mutable(self, value: Any, kind: type) -> tuple[Any, ...]:
        """Return the function that makes the snapshot of `value`, followed by its arguments."""
        if kind is dict or kind is defaultdict:
            factory = None if kind is dict else self._save_constant(value.default_factory)
            if not value:
                return _dictionary, factory
            keys = sorted(value) if all(type(key) is int for key in value) else [*value]
            return _dictionary, factory, *self._save_all(keys), *self._save_all([value[key] for key in keys])
        if kind is list:
            return _collection, list, *self._save_all(value)
        if kind is set:
            return _collection, set, *self._save_all(sorted(value))
        if kind is deque:
            items = self._save_all(value)
            if value.maxlen is None and len(set(items)) < len(items):
                raise RepeatedItem
            return _queue, value.maxlen, *items
        if hasattr(kind, "__slots__"):
            names = tuple(field.name for field in fields(value))
            return _instance, kind, names, *self._save_all([getattr(value, name) for name in names])
        return _instance, kind, tuple(vars(value)), *self._save_all(vars(value).values())

    def _save_constant(self, value: Any) -> Snapshot:
        if isinstance(value, FunctionType):
            captured = [cell.cell_contents for cell in value.__closure__ or ()]
            if not all(type(each) in _ATOMS or _is_immutable(type(each)) for each in captured):
                raise TypeError(f"cannot copy {value.__qualname__}, which captures mutable state; use a bound method")
            key: object = (value.__code__, *self._save_all(captured))
        else:
            key = (type(value), repr(value))  # some frozen dataclasses hold a dictionary, and so have no hash
        if key not in self._by_content:
            self._by_content[key] = self._constants[id(value)] = lambda _made: value
        return self._by_content[key]


@cache
def _is_immutable(kind: type) -> bool:
    """Return whether copies can share an object. A `Random` must be one whose draws do not depend on its state."""
    is_named_tuple = issubclass(kind, tuple) and kind is not tuple
    options = getattr(kind, "__dataclass_params__", None)
    is_frozen = options is not None and (options.frozen or options.unsafe_hash)  # the latter is `@immutable`
    return is_named_tuple or is_frozen or issubclass(kind, type | Enum | FunctionType | Random)


# Each of these returns a snapshot, given those of the parts.


def _build_all(parts: Iterable[Any], made: list[Any]) -> list[Any]:
    return [part(made) if type(part) is FunctionType else part for part in parts]


@cache
def _reference(position: int) -> Snapshot:
    return lambda made: made[position]


def _tuple(*items: Any) -> Snapshot:
    return lambda made: tuple(_build_all(items, made))


def _method(function: FunctionType, owner: Snapshot) -> Snapshot:
    return lambda made: MethodType(function, owner(made))


def _collection(kind: Callable[[], Any], *items: Any) -> Snapshot:
    def build(made: list[Any]) -> Any:
        made.append(new := kind())
        if items:
            (new.update if kind is set else new.extend)(_build_all(items, made))
        return new

    return build


def _queue(length_max: int | None, *items: Any) -> Snapshot:
    return _collection(lambda: deque(maxlen=length_max), *items)


def _dictionary(factory: Snapshot | None, *keys_then_values: Any) -> Snapshot:
    size = len(keys_then_values) // 2

    def build(made: list[Any]) -> Any:
        made.append(new := {} if factory is None else defaultdict(factory(made)))
        if size:
            parts = _build_all(keys_then_values, made)
            new.update(zip(parts[:size], parts[size:], strict=True))
        return new

    return build


def _instance(kind: type, names: tuple[str, ...], *values: Any) -> Snapshot:
    attributes = dict(zip(names, values, strict=True))
    to_build = [(name, value) for name, value in attributes.items() if type(value) is FunctionType]
    has_slots = hasattr(kind, "__slots__")

    def build(made: list[Any]) -> Any:
        made.append(new := object.__new__(kind))
        state = attributes.copy()
        for name, part in to_build:
            state[name] = part(made)
        if has_slots:
            for name, value in state.items():
                setattr(new, name, value)
        else:
            new.__dict__ = state
        return new

    return build
