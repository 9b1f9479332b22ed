"""Converts between YAML text and the tree of `kvcli.formats.tree`, with PyYAML's parser and emitter.

Reading records where each entry is in the text, so that an export can edit the file in place.

YAML parsers disagree about some unquoted scalars: `no` is false in YAML 1.1, which PyYAML implements, and a string in
YAML 1.2. Such a scalar is called *ambiguous*. A scalar of a type that JSON lacks, such as a date, counts as ambiguous
too, and so does a number that may be an identifier, such as `+46701234567`. The text of an ambiguous scalar is kept as
written.
"""

import math
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import yaml
from kvcommon.characters import BYTE_ORDER_MARK, describe_character, find_invisible, is_invisible
from kvcommon.errors import FormatError
from kvcommon.limits import DEPTH_MAX, check_count, too_deep

from kvcli.formats.tree import (
    EXPANSION_BYTES_MAX,
    NULL,
    Array,
    Document,
    Entry,
    Kind,
    Node,
    Path,
    Place,
    Scalar,
    Table,
    index_by_name,
)

JSON_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")

_WIDTH_MAX: Final = 2**31 - 1  # the line width for the emitter; libyaml takes at most a C int
_NODE_BYTES: Final = 100  # roughly the memory of a node, apart from its text

_TAG: Final = "tag:yaml.org,2002:"
_KNOWN_TAGS: Final = {_TAG + name for name in ("str", "int", "float", "bool", "null", "map", "seq")}
_RESOLVER: Final[Any] = yaml.resolver.Resolver()

_YAML_1_2_NUMBER: Final = re.compile(r"0o[0-7]+|[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
# Matches in a number that would lose a plus, an underscore or a leading zero if it were spelled as in JSON.
_IDENTIFIER_SIGN: Final = re.compile(r"^\+|_|^-?0[0-9]")
# Matches a dash or a name, and captures the character after it, where YAML needs an ordinary space.
_AFTER_INDICATOR: Final = re.compile(r"(?:-|[^\s:]++:)(.)")
# Matches up to the next list item's dash, skipping any comments and the list's anchor and tag.
_UP_TO_DASH: Final = re.compile(r"(?:\s|#[^\r\n]*|[&!]\S*)*+-")
_UP_TO_COLON: Final = re.compile(r"(?:\s|#[^\r\n]*)*+:")


# Scalars


@lru_cache(maxsize=1024)  # a file repeats many of its names and values
def implied_type(text: str) -> str:
    """Return the type of an unquoted scalar in YAML 1.1, such as "str", "bool" or "timestamp"."""
    tag: str = _RESOLVER.resolve(yaml.ScalarNode, text, (True, False))  # the pair marks the scalar as unquoted
    return tag.removeprefix(_TAG)


@lru_cache(maxsize=1024)
def read_unquoted(text: str) -> Scalar:
    """Read a scalar that has neither quotes nor a tag."""
    type_name = implied_type(text)
    if type_name == "str":
        return Scalar(text, Kind.AMBIGUOUS) if _YAML_1_2_NUMBER.fullmatch(text) else Scalar(text)
    return _read_scalar(text, type_name)


def is_loadable(text: str) -> bool:
    """Return whether PyYAML accepts an unquoted scalar. It rejects 2026-02-30, which only looks like a date."""
    try:
        yaml.safe_load(text)
    except (ValueError, yaml.YAMLError):
        return False
    return True


def _read_scalar(text: str, type_name: str) -> Scalar:
    """Convert a scalar of the given YAML type to its JSON spelling, or else mark it as ambiguous."""
    # `int` and `float` raise ValueError for some YAML numbers, such as 22:22. YAML parsers disagree about what these
    # mean, so they are marked as ambiguous at the end of this function.
    with suppress(ValueError):
        match type_name:
            case "str":
                return Scalar(text)
            case "null":
                return NULL
            case "bool" if text.lower() in ("true", "false"):
                return Scalar(text.lower(), Kind.BOOLEAN)
            case "int" | "float" if JSON_NUMBER.fullmatch(text):
                return Scalar(text, Kind.NUMBER)
            case "int" | "float" if _IDENTIFIER_SIGN.search(text):
                return Scalar(text, Kind.AMBIGUOUS)
            case "int":
                return Scalar(str(int(text, 0)), Kind.NUMBER)
            case "float" if math.isfinite(float(text)):
                return Scalar(repr(float(text)), Kind.NUMBER)
    return Scalar(text, Kind.AMBIGUOUS)


# Reading


def parse_yaml(text: str, number: int | None) -> Document:
    """Parse one document of a YAML file. Raise `FormatError` if the text is malformed.

    Args:
        number: Which of several documents to parse, counting from 1. If None, the file must not have more than one.
    """
    # Check this first, because the parser's own error for such a character has no line number.
    if unprintable := yaml.reader.Reader.NON_PRINTABLE.search(text):
        line = text.count("\n", 0, unprintable.start()) + 1
        raise FormatError(f"line {line}: YAML does not allow {describe_character(unprintable[0])}")
    # libyaml counts a byte order mark as indentation, and so would put the line into the mapping above it.
    if (position := text.find("\n" + BYTE_ORDER_MARK)) >= 0:
        raise _invisible_error(text.count("\n", 0, position) + 2, BYTE_ORDER_MARK)
    try:
        return _Composer(text).document(number)
    except yaml.MarkedYAMLError as error:
        parts = ((error.context_mark, error.context), (error.problem_mark, error.problem))
        described = [f"line {mark.line + 1}, column {mark.column + 1}: {what}" for mark, what in parts if mark]
        raise FormatError("; ".join(described) + _explain_error(text, error)) from None


def _explain_error(text: str, error: yaml.MarkedYAMLError) -> str:
    """Return a cause to append to the parser's message, if a line that it names has an invisible character."""
    for mark in filter(None, (error.problem_mark, error.context_mark)):
        line = text[text.rfind("\n", 0, mark.index) + 1 :].partition("\n")[0]
        if "\t" in line[: mark.column + 1] or line.lstrip(" ").startswith("\t"):
            return f"; line {mark.line + 1} has a tab, where YAML allows only spaces"
        if invisible := find_invisible(line.replace("\t", " ")):
            return f"; line {mark.line + 1} has {describe_character(invisible)}"
    return ""


class _Composer:
    """Builds a tree from the events of PyYAML's parser.

    PyYAML's own composer is not used, because it does not record the positions of aliases, and does not limit the
    nesting depth or the expansion of aliases.
    """

    def __init__(self, text: str) -> None:
        self._text = text
        self._events: Iterator[Any] = yaml.parse(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
        self._anchors: dict[str, tuple[Node, int]] = {}  # each anchor's node, and its expanded size in bytes
        self._blank_anchors: set[str] = set()  # the anchors that have no value after them
        self._value_count = 0
        self._size_bytes = 0  # the size of the nodes so far, with aliases expanded
        self._alias_bytes = 0  # the part of `_size_bytes` that comes from aliases
        self._end = 0  # where the last node ends in the text, without the comments and blank lines after it

    def document(self, number: int | None) -> Document:
        """Read all documents, and return the one at position `number`, counting from 1 and skipping empty documents.

        If the file has at most one non-empty document, `number` does not matter. Otherwise it must not be None.
        """
        documents: list[Document] = []
        for event in self._events:
            if not isinstance(event, yaml.NodeEvent):
                continue
            document = self._document(event)
            if document.root == NULL:
                continue
            if documents and number is None:
                raise _error(event, "a second document begins; choose one, as with --document 1")
            documents.append(document)

        if number is None or len(documents) <= 1:
            return documents[0] if documents else Document(Table({}), len(self._text), len(self._text))
        if number > len(documents):
            raise FormatError(f"there is no document {number}; the file has {len(documents)}")
        return documents[number - 1]._replace(is_one_of_several=True)

    def _document(self, event: Any) -> Document:
        root = self._value(event, ())
        return Document(root, event.start_mark.index, self._end)

    def _value(self, event: Any, path: Path) -> Node:
        """Read a node that is not the name of an entry."""
        self._value_count += 1
        check_count(self._value_count)
        if _is_unquoted(event) and not event.value.isascii():
            self._check_unquoted_value(event)
        return self._node(event, path)

    def _check_unquoted_value(self, event: Any) -> None:
        """Refuse a value that is really an entry, a list item or a comment, written with a no-break space or the like.

        YAML takes such a character for text. For example, it reads an indented `host:<no-break space>db` as one string.
        """
        start = event.start_mark.index
        lines = self._text[start : event.end_mark.index].split("\n")
        suspects = [line.lstrip(" \t")[:1] for line in lines]
        indicator = _AFTER_INDICATOR.match(event.value)
        if indicator and not self._text[start - event.start_mark.column : start].strip(" -"):  # if it begins its line
            suspects.append(indicator[1])
        if BYTE_ORDER_MARK in event.value:
            suspects.append(BYTE_ORDER_MARK)
        for character in suspects:
            if character and is_invisible(character):
                offset = next(offset for offset, line in enumerate(lines) if character in line)
                raise _invisible_error(event.start_mark.line + 1 + offset, character)

    def _node(self, event: Any, path: Path) -> Node:
        """Read the node that begins with `event`, and consume the rest of its events."""
        if isinstance(event, yaml.AliasEvent):
            return self._alias(event)
        if len(path) > DEPTH_MAX:
            raise too_deep(event.start_mark.line + 1)
        if event.tag is not None and event.tag not in _KNOWN_TAGS:
            raise _error(event, "tags are not supported; remove the tag, or quote a value that begins with !")

        size_before = self._size_bytes
        self._size_bytes += _NODE_BYTES
        node: Node
        if isinstance(event, yaml.ScalarEvent):
            node = self._scalar(event)
        elif isinstance(event, yaml.SequenceStartEvent):
            node = self._array(event, path)
        else:
            node = self._table(event, path)
        if event.anchor is not None:
            self._anchors[event.anchor] = node, self._size_bytes - size_before
            self._blank_anchors.discard(event.anchor)  # an anchor's name can be used again
            if _is_blank(event):
                self._blank_anchors.add(event.anchor)
        return node

    def _scalar(self, event: Any) -> Scalar:
        self._size_bytes += len(event.value)
        self._end = event.end_mark.index
        if event.style in ("|", ">"):
            self._end = self._end_of_block_scalar(event)
        if event.tag:
            return _read_scalar(event.value, event.tag.removeprefix(_TAG))
        if event.style:
            return Scalar(event.value, quote=event.style if event.style in "'\"" else None)
        return read_unquoted(event.value)

    def _end_of_block_scalar(self, event: Any) -> int:
        """Return where a `|` or `>` scalar ends in the text, excluding the line breaks before the next entry."""
        start: int = event.start_mark.index
        source = self._text[start : event.end_mark.index]
        if event.value.endswith("\n\n"):  # with |+, the blank lines belong to the value
            return start + len(source.removesuffix("\n").removesuffix("\r"))
        return start + len(source.rstrip("\r\n"))

    def _alias(self, event: Any) -> Node:
        if event.anchor not in self._anchors:
            raise _error(event, "an alias is undefined, or refers to its own parent; quote text that begins with *")
        node, size_bytes = self._anchors[event.anchor]
        self._end = event.end_mark.index
        self._size_bytes += size_bytes
        self._alias_bytes += size_bytes
        if self._alias_bytes > EXPANSION_BYTES_MAX:
            raise _error(event, f"the aliases expand to more than {EXPANSION_BYTES_MAX >> 20} MiB")
        return node

    def _children(self, parent: Any) -> Iterator[Any]:
        """Yield the first parser event of each entry of the list or mapping that starts with the event `parent`.

        The caller must read the rest of each entry from `_events` before it asks for the next entry.
        """
        self._end = parent.start_mark.index
        event: Any = next(self._events)
        while not isinstance(event, yaml.CollectionEndEvent):
            yield event
            event = next(self._events)
        if parent.flow_style:
            assert event.end_mark is not None
            self._end = event.end_mark.index

    def _array(self, parent: Any, path: Path) -> Array:
        items: list[Entry] = []
        for event in self._children(parent):
            start = event.start_mark.index
            value_start = event.start_mark.index
            if not parent.flow_style:
                value_start = self._skip(_UP_TO_DASH)
                start = value_start - 1
            value = self._value(event, (*path, str(len(items))))
            place = self._place(event, start, value_start)
            items.append(Entry("", value, event.start_mark.line + 1, place))
        return Array(items, is_block=not parent.flow_style)

    def _table(self, parent: Any, path: Path) -> Table:
        """Read a mapping, and apply its merge keys (https://yaml.org/type/merge.html)."""
        written = [self._member(event, path) for event in self._children(parent)]
        merged: dict[str, Entry] = {}
        for entry in written:
            if entry.is_merge:
                merged |= _merged_entries(entry)
        explicit_entries = index_by_name((entry for entry in written if not entry.is_merge), path)
        inherited_entries = {name: entry for name, entry in merged.items() if name not in explicit_entries}
        return Table(inherited_entries | explicit_entries, written, is_block=not parent.flow_style)

    def _member(self, event: Any, path: Path) -> Entry:
        """Read one `name: value` entry of a mapping. `event` is the event of the name."""
        name_node = self._node(event, (*path, "?"))
        if not isinstance(name_node, Scalar):
            raise _error(event, "a name must be text; if this is a template's {{ }}, render or quote it")
        # Use the name as it is written. If the name is an alias, use the text of the scalar that it refers to.
        name = getattr(event, "value", name_node.text)
        if _is_unquoted(event) and (invisible := find_invisible(name)):
            raise _invisible_error(event.start_mark.line + 1, invisible)
        start = event.start_mark.index
        if self._text.endswith("? ", 0, start):  # YAML's marker for an explicit key
            start -= len("? ")

        value_start = self._skip(_UP_TO_COLON)
        value_event = next(self._events)
        value = self._value(value_event, (*path, name))
        place = self._place(value_event, start, value_start)
        return Entry(name, value, event.start_mark.line + 1, place, has_plain_name=name_node.kind is not Kind.STRING)

    def _skip(self, pattern: re.Pattern[str]) -> int:
        """Match `pattern` from the end of the last parsed node, and return the offset at which the match ends.

        `pattern` matches up to and including the next dash or colon. The text must be searched because the parser
        reports no events for dashes and colons.
        """
        match = pattern.match(self._text, self._end)
        return match.end() if match else self._end

    def _place(self, value_event: Any, start: int, value_start: int) -> Place:
        if isinstance(value_event, yaml.AliasEvent):
            return Place(
                start, value_start, self._end, is_alias=True, is_blank=value_event.anchor in self._blank_anchors
            )
        return Place(start, value_start, self._end, value_event.anchor, is_blank=_is_blank(value_event))


def _is_unquoted(event: Any) -> bool:
    return isinstance(event, yaml.ScalarEvent) and not event.style


def _is_blank(event: Any) -> bool:
    return _is_unquoted(event) and not event.value and event.tag in (None, _TAG + "map", _TAG + "seq")


def _merged_entries(merge: Entry) -> dict[str, Entry]:
    """Return the entries that a `<<` supplies. If a name occurs in several of its mappings, the first mapping wins."""
    entries: dict[str, Entry] = {}
    sources = merge.value.written if isinstance(merge.value, Array) else [merge]
    for source in sources:
        if not isinstance(source.value, Table):
            raise FormatError(f"line {merge.line}: << takes a mapping or a list of mappings")
        for name, entry in source.value.entries.items():
            entries.setdefault(name, entry)
    return entries


def _error(event: Any, problem: str) -> FormatError:
    """Return an error that gives the line number, but does not quote the file.

    Text that looks like a tag or an alias may really be a password that begins with `!` or `*`.
    """
    return FormatError(f"line {event.start_mark.line + 1}: {problem}")


def _invisible_error(line: int, character: str) -> FormatError:
    return FormatError(
        f"line {line}: retype the line without {describe_character(character)}, using ordinary spaces; "
        "if the character is meant, put the text in quotes"
    )


# Writing


def to_yaml(node: Array | Table, *, inline: bool = False, quote_lines: bool = False) -> str:
    """Write YAML, without a final line break.

    Args:
        inline: Write one line, with brackets and braces.
        quote_lines: Write a string of several lines in quotes, rather than after `|`.
    """

    def represent(node: Node) -> yaml.Node:
        if isinstance(node, Scalar):
            return _represent_scalar(node, quote_lines=quote_lines)
        if isinstance(node, Array):
            return yaml.SequenceNode(_TAG + "seq", [represent(item.value) for item in node.written], flow_style=inline)
        members = []
        for entry in node.entries.values():
            name = Scalar(entry.name, Kind.AMBIGUOUS if entry.has_plain_name else Kind.STRING)
            members.append((_represent_scalar(name, quote_lines=True), represent(entry.value)))
        return yaml.MappingNode(_TAG + "map", members, flow_style=inline)

    def serialize(dumper: Any) -> str:
        return yaml.serialize(represent(node), Dumper=dumper, allow_unicode=True, width=_WIDTH_MAX)

    text = serialize(getattr(yaml, "CSafeDumper", yaml.SafeDumper))
    # The C emitter (libyaml) is much faster, but has two flaws. It writes emoji as escapes, and it drops the type of
    # some list items, so that the number in `[22:22]` becomes `! '22:22'`. If the text shows either flaw, write it
    # again with PyYAML's pure Python emitter.
    if "\\U" in text or "! '" in text:
        text = serialize(yaml.SafeDumper)
    return text.removesuffix("\n")


def _represent_scalar(scalar: Scalar, *, quote_lines: bool) -> yaml.ScalarNode:
    """Choose a tag and a quoting style with which the scalar is read back with the same text and type."""
    text = scalar.text
    if scalar.kind is Kind.NUMBER and implied_type(text) == "str":  # YAML 1.1 needs a tag to read 1e-05 as a number
        return yaml.ScalarNode(_TAG + "float", text)
    if scalar.kind is not Kind.STRING:
        return yaml.ScalarNode(_TAG + implied_type(text), text)
    style = scalar.quote
    # Unprintable characters, including Unicode's other line breaks, must be escaped. Only double quotes allow that.
    if not text.replace("\n", "").isprintable():
        style = '"'
    elif "\n" in text:
        # Quote a string that ends with a blank line. If it were written as a block after `|`, any blank lines that
        # follow it in the file would become part of its value.
        ends_with_blank_line = not text.splitlines()[-1]
        style = '"' if quote_lines or ends_with_blank_line else "|"
    elif text.lower() in ("y", "n") or _YAML_1_2_NUMBER.fullmatch(text):
        style = style or "'"  # PyYAML reads these as strings even without quotes, but other parsers do not
    return yaml.ScalarNode(_TAG + "str", text, style=style)
