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
    """Yield a warning for each name in `layer` that removes settings of `bases` because nothing follows its colon.

    Such a name is left when its last entry is commented out. A null that is spelled out is taken to be deliberate.
    """
    if not bases or layer.tree is None:
        return
    base_keys = merge_layers(bases).keys()
    base_names = base_keys | folders_of(base_keys)
    for key, (path, entry) in zip(layer.values, leaves(layer.tree), strict=True):
        is_blank = entry.place is not None and entry.place.end == entry.place.value_start
        if is_blank and key in base_names:
            yield (
                f"{describe(path, entry.line)} has no value, which removes all that the earlier files set there; "
                "to keep that, delete the line, and to remove it, write null"
            )


def warn_of_losses(trees: Mapping[str, Table]) -> str | None:
    """Return one warning about the names that an export to a new file would lose, or None if it would lose none.

    Types are left out, because a version is right to be quoted, and would cause a warning at every import.

    Args:
        trees: The layers in order, by the names of their files.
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
    """Yield why each name of `original` is missing in `exported`, with a description of the setting."""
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
