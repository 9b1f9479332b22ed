"""Finds settings that are valid but may not do what their author meant, for the warnings of `kv-client import`.

The warnings never quote a value, which may be secret.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum

from kvclient.cli.formats.layers import Layer, folders_of, merge_layers
from kvclient.cli.formats.tree import NULL, Entry, Table, describe, leaves, to_text
from kvclient.cli.formats.update import update_tree


class _Loss(Enum):
    NULL = "nulls"
    SLASH = "slashes in names"


def warn_of_blank_overrides(bases: Sequence[Layer], layer: Layer) -> Iterator[str]:
    """Yield a warning for each blank entry in `layer` that removes settings of the earlier files, `bases`.

    An entry is blank if it has nothing after its colon. For example, if someone comments out the only entry under
    `features:`, YAML reads `features` as null. That null removes everything that `bases` set under `features`. An
    explicit `null` is assumed to be deliberate, and causes no warning.
    """
    if not bases or layer.tree is None:
        return
    base_keys = merge_layers(bases).keys()
    base_names = base_keys | folders_of(base_keys)
    for key, (path, entry) in zip(layer.values, leaves(layer.tree), strict=True):
        is_blank = entry.place is not None and entry.place.end == entry.place.value_start
        if is_blank and key in base_names:
            yield (
                f"{describe(path, entry.line)} has no value, which removes everything that the earlier files set "
                "there; to keep those settings, delete the line, or to remove them without this warning, write null"
            )


def warn_of_losses(trees: Mapping[str, Table]) -> str | None:
    """Return a warning about the names that would be lost by importing `trees` and exporting them to a new file.

    These are names that contain a slash, and names whose value is null in the first file. A null in a later file does
    not count, because its purpose is to remove an earlier setting. Return None if nothing would be lost.

    A value can also lose its type. For example, the string `"1.2"` would be exported to a new file as the number 1.2.
    That causes no warning, because otherwise every import of a correctly quoted version number would warn.

    Args:
        trees: The tree of each file, by the file's name, in the order of the import.
    """
    places: dict[_Loss, list[str]] = {}
    for index, (file_name, tree) in enumerate(trees.items()):
        values = {path: to_text(entry.value) for path, entry in leaves(tree) if entry.value is not NULL}
        for loss, setting in _find_losses(tree, update_tree(Table({}), values), ""):
            is_removal = loss is _Loss.NULL and index > 0
            if not is_removal:
                places.setdefault(loss, []).append(f"{file_name}: {setting}")
    if not places:
        return None

    parts = []
    for loss, (first, *others) in places.items():
        more = f" and {len(others)} more" if others else ""
        parts.append(f"{loss.value} ({first}{more})")
    return (
        f"keys hold only text, so an export to a new file would lose {' and '.join(parts)}; "
        "to keep them, export onto the original file"
    )


def _find_losses(original: Table, exported: Table, folder: str) -> Iterator[tuple[_Loss, str]]:
    """Yield (reason, location) for each part of `original` that is lost in `exported`.

    Such a part is a null, or a name that contains a slash. The location is text with its path and line number.
    """
    for name, entry in original.entries.items():
        path = folder + name
        copy = exported.entries.get(name, Entry(name, Table({}))).value
        loss = None
        if entry.value is NULL:
            loss = _Loss.NULL
        elif "/" in name and name not in exported.entries:
            loss = _Loss.SLASH
        elif isinstance(entry.value, Table) and isinstance(copy, Table):
            yield from _find_losses(entry.value, copy, f"{path}/")
        if loss:
            yield loss, describe(path, entry.line)
