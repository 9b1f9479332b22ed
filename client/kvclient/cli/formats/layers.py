"""Layers: files that are read in order, each of which overrides the settings of those before it."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from typing import NamedTuple

from kvclient.cli.formats.tree import NULL, Entry, Table, flatten, leaves
from kvclient.cli.formats.update import update_tree


class Layer(NamedTuple):
    """The keys of one file, in the order of the leaves of `tree`. A value is None for null. JSON Lines has no tree."""

    values: Mapping[bytes, bytes | None]
    warnings: tuple[str, ...] = ()
    tree: Table | None = None


def merge_layers(layers: Iterable[Layer]) -> dict[bytes, bytes]:
    """Combine files as Helm does: mappings merge, any other value replaces the earlier one, and null removes it."""
    merged: dict[bytes, bytes] = {}
    for layer in layers:
        values = {key: value for key, value in layer.values.items() if value is not None}
        if merged and layer.tree is not None:
            settings = zip(layer.values, leaves(layer.tree), strict=True)
            replaced = {key for key, (_, entry) in settings if not isinstance(entry.value, Table)}
            removed = replaced | _folders_of(layer.values)
            for key in list(merged):
                if key in removed or _folders_of([key]) & replaced:
                    del merged[key]
            for folder in _folders_of(merged):
                values.pop(folder, None)  # an empty mapping adds nothing to an earlier one
        merged |= values
    return merged


def _folders_of(keys: Iterable[bytes]) -> set[bytes]:
    """Return all folders above the keys, such as `a` and `a/b` for `a/b/c`."""
    return {key[: slash.start()] for key in keys for slash in re.finditer(b"/", key)}


def merge_trees(trees: Iterable[Table], prefix: bytes = b"") -> dict[bytes, bytes]:
    """Return the keys that an import of `trees` would write under `prefix`."""
    return merge_layers(Layer(flatten(tree, prefix), tree=tree) for tree in trees)


def update_last_layer(bases: Sequence[Table], last: Table, values: Mapping[str, str]) -> Table:
    """Return a copy of `last` that gives `values` when it is read after `bases`.

    A setting that `bases` supply correctly is not repeated. An override takes its type and its nesting from `bases`.
    """
    if not bases:
        return update_tree(last, values)
    base = reduce(_combine, bases)

    # Update the settings that `last` has itself.
    own_paths = {path for path, entry in leaves(last) if entry.value != NULL}
    own_values = {path: text for path, text in values.items() if path in own_paths}
    imported = merge_trees([*bases, last])
    # An empty mapping that overlays a non-empty mapping is not a key, so its absence from `values` is not a deletion.
    empty_mappings = {path: "{}" for path in own_paths if path.encode() not in imported}
    updated = update_tree(last, empty_mappings | own_values)

    # Override the settings that `bases` lack, or give another value.
    merged = merge_trees([*bases, updated])
    differing = {path for path, text in values.items() if merged.get(path.encode()) != text.encode()}
    complete = update_tree(_combine(base, last), values)
    updated = _combine(updated, _select(complete, "", differing - own_paths))

    # Override the deleted settings of `bases` with null.
    kept = {path.encode() for path in values}
    deleted = merge_trees([*bases, updated]).keys() - kept
    return _add_nulls(updated, base, b"", deleted=deleted | _folders_of(deleted), kept=kept | _folders_of(kept))


def _combine(earlier: Table, later: Table) -> Table:
    """Merge two trees by name. Null replaces nothing here, so that the setting under it can still supply a type."""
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
    """Override with null the settings of `base` that are in `deleted`. Both sets hold keys and all their folders."""
    entries = dict(table.entries)
    for name, entry in base.entries.items():
        path = folder + name.encode()
        if path not in deleted:
            continue
        if path not in kept:
            entries[name] = replace(entry, value=NULL)
        elif isinstance(entry.value, Table):
            own = entries.get(name, Entry(name, NULL)).value
            child = own if isinstance(own, Table) else Table({})
            child = _add_nulls(child, entry.value, path + b"/", deleted=deleted, kept=kept)
            entries[name] = replace(entry, value=child)
    return Table(entries)
