"""Finds settings that are valid but may not do what their author meant, which `kv-client import` refuses or reports.

The messages never quote a value, which may be secret.
"""

from collections.abc import Iterator, Mapping
from enum import Enum

from kvcommon.errors import FormatError

from kvcli.formats.layers import Layer, MergedLayers
from kvcli.formats.tree import NULL, Entry, Kind, Node, Scalar, Table, describe, leaves, to_text
from kvcli.formats.update import update_tree
from kvcli.formats.yaml_syntax import implied_type


class _Loss(Enum):
    NULL = "nulls"
    SLASH = "slashes in names"


def refuse_blank_overrides(bases: MergedLayers, layer: Layer) -> None:
    """Raise `FormatError` if a blank entry in `layer` would remove settings of the earlier files, `bases`.

    An entry is blank if it has nothing after its colon. For example, if someone comments out the only entry under
    `features:`, YAML reads `features` as null. That null would remove everything that `bases` set under `features`.
    """
    if not bases.values or layer.tree is None:
        return
    for key, (path, entry) in zip(layer.values, leaves(layer.tree), strict=True):
        if entry.place is not None and entry.place.is_blank and bases.has_name(key):
            raise FormatError(
                f"{describe(path, entry.line)} has no value, which would remove everything that the earlier files set "
                "there; to keep those settings, delete the line, or to remove them, write null"
            )


def refuse_doubtful_defaults(bases: MergedLayers, layer: Layer, folder: bytes, environment: Mapping[str, str]) -> None:
    """Raise `FormatError` if a `.env` file uses the default of a variable that has another value outside the file.

    A shell or Compose would use that other value. An import does not, so that its result depends only on the file.
    """
    for setting, variable, text in layer.defaults:
        if environment.get(variable, "") not in ("", text):
            origin = "the environment"
        elif bases.values.get(folder + variable.encode(), b"") not in (b"", text.encode()):
            origin = "an earlier file"
        else:
            continue
        raise FormatError(
            f"{setting} would get the default of {describe(variable)}, although {origin} gives that variable another "
            "value; an import expands only the file's own lines, so replace the ${...} with the value that you want "
            "to store"
        )


def check_lists(root: Table) -> list[str]:
    """Check the unquoted list items whose type is unclear, and return a warning for each list that has such an item.

    A list is stored as JSON, so the import must choose a type for each item, and it chooses a string. A scalar outside
    a list needs no check, because it is stored as plain text without a type.
    """
    warnings = []
    for path, entry in leaves(root):
        # Only YAML 1.1 reads yes, no, on and off as booleans. YAML 1.2 says that they are strings.
        lines = [line for item, line in _ambiguous_items(entry.value) if implied_type(item.text) != "bool"]
        if lines:
            warnings.append(
                f"{describe(path, lines[0])} has an unquoted item that is stored as a string, though some YAML parsers "
                "read it as another type; quote the item if you mean a string, or else write a plain decimal number"
            )
    return warnings


def _ambiguous_items(node: Node) -> Iterator[tuple[Scalar, int | None]]:
    """Yield each ambiguous scalar inside `node`, with its line."""
    if isinstance(node, Scalar):
        return
    for entry in node.written:
        if isinstance(entry.value, Scalar) and entry.value.kind is Kind.AMBIGUOUS:
            yield entry.value, entry.line
        yield from _ambiguous_items(entry.value)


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
