"""Merges *layers*: configuration files that are read in order, where later files override earlier files.

    base.yaml    db: {host: localhost, port: 5432, debug: true}
    prod.yaml    db: {host: db1, debug: null}
    the keys     db/host = db1, db/port = 5432

An import uses `MergedLayers`. An export calls `update_last_layer`, and leaves the earlier files, the *bases*,
unchanged. `kvcli.formats.tree` defines settings, paths and folders.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from typing import NamedTuple

from kvcli.formats.tree import NULL, Default, Entry, Table, flatten, leaves
from kvcli.formats.update import update_tree


class Layer(NamedTuple):
    """The keys and values of one file."""

    values: Mapping[bytes, bytes | None]  # in the order of `leaves(tree)`; None for a null
    tree: Table | None = None  # None for a file of full keys: JSON Lines, or an export of Consul
    defaults: tuple[Default, ...] = ()
    has_several_documents: bool = False


class MergedLayers:
    """The result of the layers that have been added so far.

    Files combine as in Helm: mappings merge, any other value replaces the earlier one, and null removes it.

    Attributes:
        values: The keys with their values.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        # For each folder, the keys and folders directly in it. With this index, adding a layer does not pass over the
        # earlier layers' keys. It is filled only on demand, because most imports have one file.
        self._children: dict[bytes, set[bytes]] = {}
        self._unindexed: list[bytes] = []

    def add(self, layer: Layer) -> None:
        """Override the earlier layers with `layer`."""
        values = {key: value for key, value in layer.values.items() if value is not None}
        if self.values and layer.tree is not None:
            self._update_index()
            # Remove the earlier keys that this layer overrides. If it sets `a` to anything but a mapping, that replaces
            # the earlier key `a` and all keys under `a/`. If it sets `a/b`, that replaces an earlier key `a`.
            for key, (_, entry) in zip(layer.values, leaves(layer.tree), strict=True):
                if not isinstance(entry.value, Table):
                    self._remove_with_contents(key)
            for folder in folders_of(layer.values):
                self._remove(folder)
            # `a: {}` creates no key if earlier layers have keys under `a/`.
            values = {key: value for key, value in values.items() if key not in self._children}
        self.values |= values
        self._unindexed += values

    def has_name(self, name: bytes) -> bool:
        """Return whether `name` is a key, or a folder that contains keys."""
        self._update_index()
        return name in self.values or name in self._children

    def _update_index(self) -> None:
        for key in self._unindexed:
            for folder, child in _steps_up(key):
                is_known = folder in self._children
                self._children.setdefault(folder, set()).add(child)
                if is_known:
                    break
        self._unindexed.clear()

    def _remove_with_contents(self, name: bytes) -> None:
        names = list(self._children.pop(name, ()))
        while names:
            child = names.pop()
            self.values.pop(child, None)
            names += self._children.pop(child, ())
        self._remove(name)

    def _remove(self, key: bytes) -> None:
        """Remove `key` if it exists, and the folders above it that have become empty."""
        self.values.pop(key, None)
        for folder, child in _steps_up(key):
            siblings = self._children.get(folder)
            if siblings is None or child in self.values or child in self._children:
                break
            siblings.discard(child)
            if not siblings:
                del self._children[folder]


def _steps_up(key: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield each folder above `key` with its child: for `a/b/c`, first (`a/b`, `a/b/c`) and then (`a`, `a/b`)."""
    while (slash := key.rfind(b"/")) >= 0:
        folder = key[:slash]
        yield folder, key
        key = folder


def merge_layers(layers: Iterable[Layer]) -> dict[bytes, bytes]:
    """Return the keys and values that `layers` give together. See `MergedLayers`."""
    merged = MergedLayers()
    for layer in layers:
        merged.add(layer)
    return merged.values


def folders_of(keys: Iterable[bytes]) -> set[bytes]:
    """Return all folders above the keys, such as `a` and `a/b` for `a/b/c`."""
    folders = set()
    for key in keys:
        for folder, _ in _steps_up(key):
            if folder in folders:
                break
            folders.add(folder)
    return folders


def merge_trees(trees: Iterable[Table], prefix: bytes = b"") -> dict[bytes, bytes]:
    """Return the keys that an import of `trees` would write under `prefix`."""
    return merge_layers(Layer(flatten(tree, prefix), tree=tree) for tree in trees)


def update_last_layer(bases: Sequence[Table], last: Table, values: Mapping[str, str]) -> Table:
    """Return a copy of `last`, changed so that importing `bases` and then the copy gives exactly `values`.

    A setting is not added to the copy if `bases` already give it the right value. If a setting is added in order to
    override a value in `bases`, it gets the type and nesting that it has in `bases`.
    """
    if not bases:
        return update_tree(last, values)
    base = reduce(_combine, bases)

    # Update the settings that are already in `last`.
    own_paths = {path for path, entry in leaves(last) if entry.value != NULL}
    own_values = {path: text for path, text in values.items() if path in own_paths}
    imported = merge_trees([*bases, last])
    # Keep an empty mapping that creates no key. For example, if `last` has `db: {}` and a base has entries under `db`,
    # an import creates no key `db`. So `db` is missing from `values` even though nobody has deleted it, and its `{}`
    # must stay in the file.
    empty_mappings = {path: "{}" for path in own_paths if path.encode() not in imported}
    updated = update_tree(last, empty_mappings | own_values)

    # Add the settings that are missing from `bases`, or have a different value there.
    merged = merge_trees([*bases, updated])
    differing_paths = {path for path, text in values.items() if merged.get(path.encode()) != text.encode()}
    complete_tree = update_tree(_combine(base, last), values)
    updated = _combine(updated, _select(complete_tree, "", differing_paths - own_paths))

    # Override the deleted settings of `bases` with null.
    kept = {path.encode() for path in values}
    deleted = merge_trees([*bases, updated]).keys() - kept
    return _add_nulls(updated, base, b"", deleted=deleted | folders_of(deleted), kept=kept | folders_of(kept))


def _combine(earlier: Table, later: Table) -> Table:
    """Merge two trees by name, with `later` overriding `earlier`.

    A null in `later` does not remove a setting of `earlier`, although it would in an import. The setting is kept
    because the caller may have to write a new value for it, and needs its type for that.
    """
    entries = dict(earlier.entries)
    for name, entry in later.entries.items():
        old = entries.get(name)
        if old and isinstance(old.value, Table) and isinstance(entry.value, Table):
            entries[name] = replace(entry, value=_combine(old.value, entry.value))
        elif old is None or entry.value != NULL:
            entries[name] = entry
    return Table(entries, earlier.written + later.written)


def _select(table: Table, folder: str, paths: set[str]) -> Table:
    """Return the settings at `paths`, with the mappings that lead to them."""
    entries = {}
    for name, entry in table.entries.items():
        if isinstance(entry.value, Table) and entry.value.entries:
            child = _select(entry.value, f"{folder}{name}/", paths)
            if child.entries:
                entries[name] = replace(entry, value=child)
        elif folder + name in paths:
            entries[name] = entry
    return Table(entries)


def _add_nulls(table: Table, base: Table, folder: bytes, *, deleted: set[bytes], kept: set[bytes]) -> Table:
    """Return a copy of `table` with a null for each deleted setting of `base`.

    `table` is from the last file, and `base` is from the earlier files. An export does not change the earlier files, so
    it deletes one of their settings by overriding it with a null. If all settings of a folder are deleted, the folder
    gets a single null.

    Args:
        folder: The path of both `table` and `base` within their files.
        deleted: The deleted keys, and all folders above them.
        kept: The remaining keys, and all folders above them.
    """
    entries = dict(table.entries)
    for name, entry in base.entries.items():
        path = folder + name.encode()
        if path not in deleted:
            continue
        if path not in kept:
            entries[name] = replace(entry, value=NULL)
        elif isinstance(entry.value, Table):
            override = entries.get(name, Entry(name, NULL)).value
            child = override if isinstance(override, Table) else Table({})
            child = _add_nulls(child, entry.value, path + b"/", deleted=deleted, kept=kept)
            entries[name] = replace(entry, value=child)
    return Table(entries)
