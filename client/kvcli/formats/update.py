"""Computes the tree that an exported file should have: where each key goes, and which type each value gets.

The store holds only text, so types and nesting are taken from the existing file where possible. For example, the stored
value `8080` is written as a string if the file had `port: "80"`, and as a number if it had `port: 80`. The type of a
new key is guessed from its text. A new file starts as an empty tree.

`kvcli.formats.tree` defines settings, paths and folders.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from typing import Final

from kvcommon.errors import FormatError

from kvcli.formats.parsers import parse_json
from kvcli.formats.tree import NULL, Array, Entry, Kind, Node, Scalar, Table, align, leaves, to_json, to_text
from kvcli.formats.yaml_syntax import JSON_NUMBER, implied_type, is_loadable, read_unquoted

# The deepest nesting that an export creates. If a key has more levels, the rest of its path becomes a single name with
# slashes in it. If a list is nested more deeply, it is written as a string.
_DEPTH_MAX: Final = 32
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,19}")  # up to 20 digits, enough for any 64-bit integer
# The node for a key whose stored value is `{}`. No entries are ever added to this node, whereas an empty mapping that
# was parsed from the file may get new entries. The two compare as equal, so use `is` to tell them apart.
_EMPTY_VALUE: Final = Table({})


def update_tree(root: Table, values: Mapping[str, str]) -> Table:
    """Return a copy of `root` that has exactly the settings in `values`, which maps paths such as `db/host` to text."""
    updated = _copy_with_values(root, "", values)
    existing_paths = {path for path, _ in leaves(root)}
    for path in sorted(values.keys() - existing_paths):
        _add(updated, path, _guess_type(values[path]))
    _drop_empty_tables(updated, "", values)
    return updated


def _copy_with_values(table: Table, folder: str, values: Mapping[str, str]) -> Table:
    """Copy `table` with its settings updated from `values`.

    A deleted setting becomes an empty mapping, which `_drop_empty_tables` removes later.
    """
    entries = {}
    for name, entry in table.entries.items():
        path = folder + name
        value = entry.value
        if isinstance(value, Table) and value.entries:
            value = _copy_with_values(value, f"{path}/", values)
        elif path in values:
            value = _keep_type(value, values[path])
        elif value is not NULL:
            value = Table({})  # keeps the name's position, in case keys below this name are added later
        entries[name] = entry.with_value(value)
    return Table(entries, table.written)


def _drop_empty_tables(table: Table, folder: str, values: Mapping[str, str]) -> None:
    """Remove each empty mapping whose path is not a key in `values`.

    If such a mapping stayed in the file, importing the file would create an unwanted key with the value `{}`.
    """
    for name, entry in list(table.entries.items()):
        if isinstance(entry.value, Table):
            _drop_empty_tables(entry.value, f"{folder}{name}/", values)
            if not entry.value.entries and folder + name not in values:
                del table.entries[name]


def _add(table: Table, path: str, value: Node) -> None:
    """Insert a new setting into `table`, creating the mappings that lead to it."""
    for _ in range(_DEPTH_MAX):
        name = _choose_parent(table, path)
        if name is None:
            break
        entry = table.entries.get(name) or Entry(name, NULL)
        child = entry.value if isinstance(entry.value, Table) else Table({})
        table.entries[name] = entry.with_value(child)
        table = child
        path = path.removeprefix(f"{name}/")

    displaced = table.entries.get(path)
    if displaced is None:
        table.entries[path] = Entry(path, value)
        return
    if value is _EMPTY_VALUE and isinstance(displaced.value, Table):
        return  # the mapping is there already
    table.entries[path] = displaced.with_value(value)
    # The name `a` cannot hold both a value and a mapping. If the new value has replaced a mapping, move that mapping's
    # entries into `table`, under names such as `a/b`.
    if isinstance(displaced.value, Table):
        for name, entry in displaced.value.entries.items():
            if entry.value is not NULL:
                table.entries[f"{path}/{name}"] = Entry(f"{path}/{name}", entry.value)


def _choose_parent(table: Table, path: str) -> str | None:
    """Return the name of the child mapping of `table` in which `path` belongs. The mapping need not exist yet.

    For example, `db/host` normally belongs in the mapping `db`. Return None if the whole of `path`, including any
    slashes, should be a single name in `table` itself.
    """
    if "/" not in path or path in table.entries:
        return None
    name = path
    while "/" in name:
        name = name.rpartition("/")[0]
        if name in table.entries:
            value = table.entries[name].value
            is_folder = value is NULL or (isinstance(value, Table) and value is not _EMPTY_VALUE)
            return name if is_folder else None
    # No existing mapping fits, so the path `a/b` would normally go into a new mapping `a`. To follow the file's style,
    # `a/b` stays a single name in either of these cases:
    #
    # - The table already has a name with the same first part, such as `a/c`.
    # - The path and an existing name both look like Kubernetes labels, which have a dot before the slash, as in
    #   `example.org/tier`.
    is_label = "." in name and any("." in prefix for prefix in table.name_prefixes)
    return None if is_label or name in table.name_prefixes else name


def _keep_type(old: Node, text: str) -> Node:
    """Return a node for `text`, of the same type as `old` if possible."""
    if old is not NULL and text == to_text(old):
        # An empty mapping is copied, because entries may be added to it later.
        return Table({}) if isinstance(old, Table) else old
    match old:
        case Array():
            return _keep_item_types(old, _parse_list(text) or _guess_type(text))
        case Scalar(kind=Kind.STRING):
            return Scalar(text, quote=old.quote)
        case Scalar(kind=Kind.BOOLEAN) if text.lower() in ("true", "false"):
            return Scalar(text.lower(), Kind.BOOLEAN)
        case Scalar(kind=Kind.AMBIGUOUS) if _is_ambiguous_like(old, text):
            return Scalar(text, Kind.AMBIGUOUS)
        case _:
            return _guess_type(text)


def _is_ambiguous_like(old: Scalar, text: str) -> bool:
    """Return whether `text` is an ambiguous scalar with the same YAML 1.1 type as `old`.

    A scalar is ambiguous if YAML parsers disagree about its type, or JSON lacks its type. For example, `no` and `yes`
    are both ambiguous, and both are booleans in YAML 1.1.
    """
    if text != old.text and (text.startswith("+") or "_" in text):
        return False  # without quotes, parsers would drop the plus of +46701234567, and the underscores of 2024_01_15
    is_ambiguous = text.isprintable() and read_unquoted(text).kind is Kind.AMBIGUOUS
    return is_ambiguous and implied_type(text) == implied_type(old.text) and is_loadable(text)


def _keep_item_types(old: Node, new: Node) -> Node:
    """Return the list `new`, with each item quoted as the corresponding item of `old` is quoted in the file.

    `new` comes from the JSON text in the store, which does not record how the YAML file quoted the items.
    """

    def keep(before: Entry | None, after: Entry) -> Entry:
        return replace(before, value=_keep_item_types(before.value, after.value)) if before else after

    match old, new:
        case Array(), Array():
            return Array([keep(before, after) for before, after in _trace_items(old, new)])
        case Table(), Table():
            return Table({name: keep(old.entries.get(name), entry) for name, entry in new.entries.items()})
        case Scalar(kind=Kind.AMBIGUOUS), Scalar(kind=Kind.STRING) if _is_ambiguous_like(old, new.text):
            return replace(old, text=new.text)
        case Scalar(kind=Kind.STRING), Scalar(kind=Kind.STRING):
            return replace(old, text=new.text)
        case _:
            return new


def _trace_items(old: Array, new: Array) -> Iterator[tuple[Entry | None, Entry]]:
    """Pair each new item with the old item that it most likely came from, even if it has both moved and changed.

    Items are matched by the *parts* that they have in common. If an item is a mapping, each of its settings is a part,
    such as `name: web`. Any other item has a single part, which is its whole value.
    """
    positions_by_part: dict[tuple[str, str], list[int]] = {}  # which old items have each part; see `_parts`
    for position, item in enumerate(old.written):
        for part in _parts(item.value):
            positions_by_part.setdefault(part, []).append(position)

    for before, after in align(old, new):
        if after is None:
            continue
        if before and to_json(before.value) == to_json(after.value):
            yield before, after
            continue
        matches = [positions_by_part[part] for part in _parts(after.value) if part in positions_by_part]
        # If the new item shares a part, such as `name: web`, with exactly one old item, count a vote for that old item.
        # The old item with the most votes is chosen.
        votes = Counter(positions[0] for positions in matches if len(positions) == 1)
        if votes:
            position, _ = votes.most_common(1)[0]
            yield old.written[position], after
        elif matches and before is None:
            yield old.written[matches[0][0]], after
        else:
            yield before, after


def _parts(item: Node) -> list[tuple[str, str]]:
    """Return the names and values by which a list item can be recognized."""
    if isinstance(item, Table):
        return [(path, to_json(entry.value)) for path, entry in leaves(item)]
    return [("", to_json(item))]


def _guess_type(text: str) -> Node:
    """Return a node for `text`, with a guessed type.

    The guess is a boolean, a number, a list or an empty mapping, provided that importing such a node would give exactly
    `text` again. Otherwise the node is a string.
    """
    if text in ("true", "false"):
        return Scalar(text, Kind.BOOLEAN)
    if _is_number(text):
        return Scalar(text, Kind.NUMBER)
    if text == "{}":
        return _EMPTY_VALUE
    array = _parse_list(text)
    return array if array and to_json(array) == text else Scalar(text)


def _is_number(text: str) -> bool:
    """Return whether `text` is a number, spelled as a program would print it.

    The version `3.10` and the hash `123e456` are valid numbers in JSON, but do not count.
    """
    if not JSON_NUMBER.fullmatch(text):
        return False
    if _INTEGER.fullmatch(text):
        return True
    if re.search(r"[eE][-+]", text):  # a signed exponent
        return True
    shortest = Decimal(repr(float(text)))
    return text == format(shortest, "f")


def _parse_list(text: str) -> Node | None:
    """Parse `text` as a JSON list. Return None if it is not a list, or cannot be written to a file as a list."""
    if text.lstrip().startswith("["):
        with suppress(FormatError, RecursionError, UnicodeEncodeError):
            array = parse_json(text).root
            to_json(array).encode()  # fails on half of a surrogate pair
            if _depth(array) <= _DEPTH_MAX:
                return array
    return None


def _depth(node: Node) -> int:
    if isinstance(node, Scalar):
        return 0
    return 1 + max((_depth(entry.value) for entry in node.written), default=0)
