"""The tree that every configuration file is parsed into, and the keys that it stands for.

A node is a `Scalar`, an `Array` (a list) or a `Table` (a mapping). A *setting*, or leaf, is a scalar, a whole list or
an empty mapping. A setting's *path* consists of the names that lead to it, joined by "/", such as `db/host`. A *folder*
is the path of a mapping that contains settings, such as `db`. `flatten` turns each setting into a key:

    db:
      host: db1         db/host  = db1
      ports: [1, 2]     db/ports = [1, 2]

Equality of nodes ignores their position and style in the file. Trees share nodes, so never change a finished node. The
classes would be frozen, except that frozen instances are several times slower to create.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from itertools import zip_longest
from json.encoder import encode_basestring
from typing import Final, NamedTuple, TypeAlias

from kvcommon.errors import FormatError

from kvcli.common import preview
from kvcli.matching import Matcher

EXPANSION_BYTES_MAX: Final = 16 << 20  # the total size to which a file's aliases or variables may expand
# The limit on the total size of the keys that a file produces. Together, the keys can be much larger than the file,
# because each key repeats the names of all its parents.
_NAME_BYTES_MAX: Final = 256 << 20


class Kind(Enum):
    """The type of a scalar. Numbers, booleans and null are spelled as in JSON."""

    STRING = auto()
    NUMBER = auto()
    BOOLEAN = auto()
    NULL = auto()
    # An unquoted YAML scalar whose type is unclear. Either YAML parsers disagree about its type, as with `no`, or JSON
    # has no such type, as with a date.
    AMBIGUOUS = auto()


@dataclass(slots=True)
class Scalar:
    """A single value. `quote` is the quotation mark around it in a YAML file, if any."""

    text: str
    kind: Kind = Kind.STRING
    quote: str | None = field(default=None, compare=False)


NULL: Final = Scalar("null", Kind.NULL)  # the only scalar of `Kind.NULL`, so it can be compared with `is`
_TEXT_KINDS: Final = (Kind.STRING, Kind.AMBIGUOUS)


class Place(NamedTuple):
    """Where an entry is written, in characters from the start of the file."""

    start: int  # at the name, or at the start of a list item, including its dash
    value_start: int  # just after the colon or dash
    end: int  # just after the value
    anchor: str | None = None  # the name in the value's YAML `&anchor`
    is_alias: bool = False  # whether the value is a YAML `*alias`
    is_blank: bool = False  # whether the value is null only because none is written, as in `name:`


@dataclass(slots=True)
class Entry:
    """A member of a mapping, or an item of a list. A list item has an empty name."""

    name: str
    value: "Node"
    line: int | None = field(default=None, compare=False)
    place: Place | None = field(default=None, compare=False)
    # Whether YAML reads the name as something other than a string, as with `80:` but not `"80":`.
    has_plain_name: bool = field(default=False, compare=False)

    def with_value(self, value: "Node") -> "Entry":
        """Return this entry with another value."""
        if value is self.value:
            return self
        return Entry(self.name, value, self.line, self.place, self.has_plain_name)

    @property
    def is_merge(self) -> bool:
        """Whether this is YAML's `<<`, which includes the entries of other mappings."""
        return self.has_plain_name and self.name == "<<"


@dataclass(slots=True)
class Array:
    """A list. `is_block` means that it is written with dashes rather than brackets."""

    written: list[Entry]  # the items
    is_block: bool = field(default=False, compare=False)


@dataclass
class Table:
    """A mapping. `is_block` means that it is written without braces."""

    entries: dict[str, Entry]  # by name, including the entries that YAML's `<<` merges in
    # The entries as they appear in the text. A `<<` is one entry here, and is not expanded.
    written: list[Entry] = field(default_factory=list, compare=False)
    is_block: bool = field(default=False, compare=False)

    @cached_property
    def name_prefixes(self) -> set[str]:
        """The part before the first slash, for each name in `written` that has a slash. `a/b/c` gives `a`."""
        return {entry.name.partition("/")[0] for entry in self.written if "/" in entry.name}


Node: TypeAlias = Scalar | Array | Table
Path: TypeAlias = tuple[str, ...]
Pair: TypeAlias = tuple[Entry | None, Entry | None]  # an entry before and after a change; None where it is absent


class Default(NamedTuple):
    """A `${NAME:-default}` in a `.env` file whose default applies, because no earlier line sets the variable."""

    setting: str  # the line on which it is written, from `describe`
    variable: str
    text: str


class Document(NamedTuple):
    """A parsed file: its top-level node, and the span of that node in the text."""

    root: Node
    start: int = 0
    end: int = 0
    defaults: tuple[Default, ...] = ()
    is_one_of_several: bool = False  # whether the file is YAML with other documents

    @property
    def table(self) -> Table:
        """The top level. Raises `FormatError` unless it is a mapping."""
        if not isinstance(self.root, Table):
            raise FormatError("the top level must be a mapping of names to values")
        return self.root


def describe(path: str, line: int | None = None) -> str:
    """Describe a setting for a message, as in "line 3: 'db/host'"."""
    name = preview(path.encode(errors="backslashreplace"))
    return f"line {line}: '{name}'" if line else f"'{name}'"


def index_by_name(entries: Iterable[Entry], path: Path) -> dict[str, Entry]:
    """Index the entries of the mapping at `path`. Raise `FormatError` if a name is repeated."""
    by_name = {}
    for entry in entries:
        if entry.name in by_name:
            full_name = "/".join((*path, entry.name))
            raise FormatError(f"{describe(full_name, entry.line)} is repeated")
        by_name[entry.name] = entry
    return by_name


def leaves(table: Table, folder: str = "") -> Iterator[tuple[str, Entry]]:
    """Yield the path and the entry of each setting in `table`. `folder` is put in front of each path."""
    for name, entry in table.entries.items():
        if isinstance(entry.value, Table) and entry.value.entries:
            yield from leaves(entry.value, f"{folder}{name}/")
        else:
            yield folder + name, entry


def flatten(root: Table, prefix: bytes) -> dict[bytes, bytes | None]:
    """Return each key with its value, which is None for null. Raise `FormatError` if a setting cannot be a key."""
    values: dict[bytes, bytes | None] = {}
    name_bytes = 0
    for path, entry in leaves(root):
        try:
            key = prefix + path.encode()
            value = None if entry.value is NULL else to_text(entry.value).encode()
        except UnicodeEncodeError:
            raise _error(entry, path, "has half of a surrogate pair, which UTF-8 cannot hold") from None
        if not key:
            raise _error(entry, path, "is an empty key; pass --prefix")
        if key in values:
            raise _error(entry, path, "collides with an earlier name, because nested names are joined by /")
        name_bytes += len(key)
        if name_bytes > _NAME_BYTES_MAX:
            raise _error(
                entry, path, f"brings the total size of the keys above {_NAME_BYTES_MAX >> 20} MiB; use JSON Lines"
            )
        values[key] = value
    return values


def _error(entry: Entry, path: str, problem: str) -> FormatError:
    return FormatError(f"{describe(path, entry.line)} {problem}")


def to_text(node: Node) -> str:
    """Return the value that the store holds for a node."""
    return node.text if isinstance(node, Scalar) else to_json(node)


def to_json(node: Node, indent: str = "") -> str:
    """Write JSON, on one line unless `indent` is given. Unlike `json.dumps`, keep every digit of a number."""
    if isinstance(node, Scalar):
        return encode_basestring(node.text) if node.kind in _TEXT_KINDS else node.text
    if isinstance(node, Array):
        opening, closing = "[", "]"
        items = [to_json(entry.value, indent) for entry in node.written]
    else:
        opening, closing = "{", "}"
        items = [f"{encode_basestring(name)}: {to_json(entry.value, indent)}" for name, entry in node.entries.items()]
    if not (indent and items):
        return opening + ", ".join(items) + closing
    body = "\n" + ",\n".join(items)
    return opening + body.replace("\n", "\n" + indent) + "\n" + closing


def align(old: Array, new: Array) -> Iterator[Pair]:
    """Pair the items of two versions of a list, as a diff pairs lines."""
    matcher = Matcher([to_json(entry.value) for entry in old.written], [to_json(entry.value) for entry in new.written])
    for _, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        yield from zip_longest(old.written[old_start:old_end], new.written[new_start:new_end])
