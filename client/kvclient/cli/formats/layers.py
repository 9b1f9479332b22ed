"""Merges *layers*: configuration files that are read in order, where later files override earlier files.

    base.yaml    db: {host: localhost, port: 5432, debug: true}
    prod.yaml    db: {host: db1, debug: null}
    the keys     db/host = db1, db/port = 5432

An import calls `merge_layers`. An export calls `update_last_layer`, and leaves the earlier files, the *bases*,
unchanged. `kvclient.cli.formats.tree` defines settings, paths and folders.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from typing import NamedTuple

from kvclient.cli.formats.tree import NULL, Entry, Table, flatten, leaves
from kvclient.cli.formats.update import update_tree


class Layer(NamedTuple):
    """The keys and values of one file."""

    values: Mapping[bytes, bytes | None]  # in the order of `leaves(tree)`; None for a null
    warnings: tuple[str, ...] = ()
    tree: Table | None = None  # None for JSON Lines


def merge_layers(layers: Iterable[Layer]) -> dict[bytes, bytes]:
    """Combine files as Helm does: mappings merge, any other value replaces the earlier one, and null removes it."""
    merged: dict[bytes, bytes] = {}
    for layer in layers:
        values = {key: value for key, value in layer.values.items() if value is not None}
        if merged and layer.tree is not None:
            # A value other than a mapping replaces everything at and below its key. A key `a/b` also replaces an
            # earlier value at `a`.
            settings = zip(layer.values, leaves(layer.tree), strict=True)
            replaced_keys = {key for key, (_, entry) in settings if not isinstance(entry.value, Table)}
            removed_keys = replaced_keys | folders_of(layer.values)
            for key in list(merged):
                if key in removed_keys or folders_of([key]) & replaced_keys:
                    del merged[key]
            for folder in folders_of(merged):
                values.pop(folder, None)  # an empty mapping adds nothing to an earlier one
        merged |= values
    return merged


def folders_of(keys: Iterable[bytes]) -> set[bytes]:
    """Return all folders above the keys, such as `a` and `a/b` for `a/b/c`."""
    return {key[: slash.start()] for key in keys for slash in re.finditer(b"/", key)}


def merge_trees(trees: Iterable[Table], prefix: bytes = b"") -> dict[bytes, bytes]:
    """Return the keys that an import of `trees` would write under `prefix`."""
    return merge_layers(Layer(flatten(tree, prefix), tree=tree) for tree in trees)


def update_last_layer(bases: Sequence[Table], last: Table, values: Mapping[str, str]) -> Table:
    """Return a copy of `last` that gives `values` when it is read after `bases`.

    The copy gains no setting that `bases` already supply correctly. A new override has the same type and nesting as the
    setting that it overrides.
    """
    if not bases:
        return update_tree(last, values)
    base = reduce(_combine, bases)

    # Update the settings that are already in `last`.
    own_paths = {path for path, entry in leaves(last) if entry.value != NULL}
    own_values = {path: text for path, text in values.items() if path in own_paths}
    imported = merge_trees([*bases, last])
    # An empty mapping that overlays a non-empty mapping is not a key, so its absence from `values` is not a deletion.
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
    """Merge two trees by name. A null does not replace an earlier setting here, whose type may still be needed."""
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
    """Return a copy of `table` with a null for each deleted setting of `base`. Both mappings are at `folder`.

    `deleted` and `kept` hold keys and all their folders. A folder in which nothing is kept gets a single null.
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
