"""Edits the text of a YAML or JSON file so that it parses as a given tree, and keeps all other characters.

`kv-client export` uses this to keep a file's comments and layout. The editor pairs each entry of the old tree with its
counterpart in the new tree (see `kvcli.formats.tree`). Each pair that differs yields replacements of text:

    (before, after)    the value is replaced, or edited recursively
    (before, None)     the entry is removed
    (None, after)      the entry is added

An edit can have effects elsewhere: changing a YAML anchor also changes its aliases. The caller must therefore parse the
result and compare it with the target.

ruamel.yaml is not used, because it rewrites the whole file, and often changes lines that were not edited.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Final, NamedTuple

from kvcli.formats.tree import Array, Document, Entry, Node, Pair, Place, Scalar, Table, align, to_json
from kvcli.formats.yaml_syntax import to_yaml

_BLANK: Final = re.compile(r"\s*+")
_LINE_END: Final = re.compile(r"\r?\n|\Z")
# Matches the comment in a line such as `name: | # comment`, where the value itself starts on the next line.
_COMMENT_ABOVE_VALUE: Final = re.compile(r"(?:[ \t]+[&!|>]\S*)*([ \t]+#[^\r\n]*)")


class _Edit(NamedTuple):
    """A replacement for the characters in [`start`, `end`) of the original text."""

    start: int
    end: int
    replacement: str
    closes_up: bool = False  # whether to drop the white space that follows the edit


@dataclass(frozen=True, kw_only=True)
class Editor:
    """Makes one round of edits to `text`.

    Attributes:
        overrides_aliases: Whether to edit a value that comes from a YAML alias (`*name`) or merge key (`<<`). If true,
            and the value differs from the target, the wanted value is written out explicitly.
        quote_lines: Whether to write a multiline string in quotes, rather than as a YAML block that starts with `|`.
    """

    text: str
    is_json: bool
    overrides_aliases: bool = False
    quote_lines: bool = False

    def edit(self, document: Document, target: Table) -> str:
        """Return `text`, edited so that it parses as `target`. `document` must be the result of parsing `text`."""
        if document.table.written:
            edits = list(self._edit_collection(document.table, target))
        else:
            edits = [self._fill(document, target)]
        return self._apply(edits)

    def _apply(self, edits: list[_Edit]) -> str:
        """Return the text with all edits applied. If the file uses CRLF line breaks, the inserted text does too."""
        line_break = "\r\n" if "\r\n" in self.text else "\n"
        # An edit with `closes_up` also removes the white space that follows it. To do that, collect the pieces of the
        # result in sections, and begin a new section after each such edit. The leading white space of every section
        # except the first is stripped below.
        sections: list[list[str]] = [[]]
        position = 0
        for edit in sorted(edits, key=lambda edit: (edit.start, edit.end)):
            sections[-1] += [self.text[position : edit.start], edit.replacement.replace("\n", line_break)]
            position = edit.end
            if edit.closes_up:
                sections.append([])
        sections[-1].append(self.text[position:])

        first, *others = ("".join(section) for section in sections)
        return first + "".join(section.lstrip(" \r\n") for section in others)

    def _fill(self, empty: Document, target: Table) -> _Edit:
        """Return the edit that writes all of `target` into a document without entries."""
        text = to_json(target, "  ") if self.is_json else to_yaml(target, quote_lines=self.quote_lines)
        if self._line_before(empty.start):
            text = "\n" + text
        if empty.end == len(self.text):
            text += "\n"
        return _Edit(empty.start, empty.end, text)

    def _edit_collection(self, old: Array | Table, new: Node) -> Iterator[_Edit]:
        """Yield the edits that turn a non-empty list or mapping into `new`, which is of the same type."""
        pairs = list(self._pair_entries(old, new))
        for before, after in pairs:
            if before and after and before.value != after.value:
                yield from self._edit_value(old, before, after.value)
        if all(before and after for before, after in pairs):
            return
        if old.is_block:
            yield from self._add_and_remove_lines(old, pairs)
        else:
            yield from self._add_and_remove_in_brackets(old, pairs)

    def _pair_entries(self, old: Array | Table, new: Node) -> Iterator[Pair]:
        """Pair the entries in the text of `old` with the entries of `new`."""
        if isinstance(old, Array):
            assert isinstance(new, Array)
            yield from align(old, new)
            return
        assert isinstance(new, Table)
        if not any(entry.is_merge for entry in old.written):
            yield from _align_by_name(old, new)
            return

        # The mapping uses YAML's merge key `<<` to inherit the entries of other mappings. Keep each `<<`, and do not
        # write out the inherited entries. The exception is an inherited entry that has changed, which is written out if
        # `overrides_aliases` is set.
        unwritten = dict(new.entries)
        for entry in old.written:
            if entry.is_merge:
                yield entry, entry
            else:
                yield entry, unwritten.pop(entry.name, None)
        for name, entry in unwritten.items():
            inherited = old.entries.get(name)
            if inherited is None or (self.overrides_aliases and inherited != entry):
                yield None, entry

    def _edit_value(self, parent: Array | Table, entry: Entry, new: Node) -> Iterator[_Edit]:
        """Yield the edits that give `entry` the value `new`. A collection is edited entry by entry if possible."""
        place = _place(entry)
        old = entry.value
        if place.is_alias:
            if self.overrides_aliases:
                yield self._replace_value(parent, place, new)
        elif type(old) is type(new) and _has_entries(old) and _has_entries(new):
            assert not isinstance(old, Scalar)
            yield from self._edit_collection(old, new)
        else:
            yield self._replace_value(parent, place, new)

    def _replace_value(self, parent: Array | Table, place: Place, new: Node) -> _Edit:
        """Return the edit that rewrites a whole value, keeping the entry's name, anchor and trailing comment."""
        source = self.text[place.value_start : place.end]
        padding = source.removesuffix(source.lstrip(" \t"))
        if self.is_json:
            return _Edit(place.value_start, place.end, padding + self._write_json(parent, new))

        # To get the right YAML layout for the value, format a whole entry with the dummy name "name". Then cut off the
        # leading `name:` or, for a list item, the leading dash.
        text = self._write_entry(parent, Entry("name", new))
        if isinstance(parent, Table):
            text = text.removeprefix("name:")
            padding = padding or " "
        elif parent.is_block:
            text = text.removeprefix("-")
            padding = " "  # exactly one space, because the value's other lines are indented to line up after "- "

        first_line, line_break, other_lines = text.partition("\n")
        first_line = first_line.lstrip(" ")
        if place.anchor:
            first_line = f"&{place.anchor} {first_line}".rstrip(" ")
        if first_line:
            first_line = padding + first_line

        end = self._line_end(place.end) if parent.is_block else place.end
        comment = self.text[place.end : end]
        comment_above = _COMMENT_ABOVE_VALUE.match(source)
        if comment_above and parent.is_block:
            comment = comment_above[1] + comment
        return _Edit(place.value_start, end, first_line + comment + line_break + other_lines)

    def _add_and_remove_lines(self, parent: Array | Table, pairs: list[Pair]) -> Iterator[_Edit]:
        """Yield the edits that add and remove entries in a YAML block collection, which has no brackets."""
        first = _place(parent.written[0])
        new_line = "\n" + self._indentation(parent)
        previous = None  # The place of the most recent old entry that the loop has seen. New entries go after it.
        for before, after in pairs:
            if before:
                previous = _place(before)
                if not after:
                    yield self._remove_lines(previous)
            elif after and previous:
                end = self._line_end(previous.end)
                yield _Edit(end, end, new_line + self._write_entry(parent, after))
            elif after:
                yield _Edit(first.start, first.start, self._write_entry(parent, after) + new_line)

    def _remove_lines(self, place: Place) -> _Edit:
        """Return the edit that removes an entry from a YAML list or mapping that is written without brackets.

        Another edit may insert a new entry at the end of the removed entry's last line, and the two edits must not
        overlap. So this edit removes the line break before the entry, and leaves the line break after it.
        """
        line_end = self._line_end(place.end)
        before = self._line_before(place.start)
        line_start = place.start - len(before)
        # There is no line break to remove before the entry if it is on the file's first line, or if it shares its line
        # with a list's dash, as in `- name: web`. In these cases, remove the white space after the entry, so that the
        # next entry moves up into its place.
        if before.strip() or line_start == 0:
            return _Edit(place.start, line_end, "", closes_up=True)
        line_break = "\r\n" if self.text.endswith("\r\n", 0, line_start) else "\n"
        return _Edit(line_start - len(line_break), line_end, "")

    def _add_and_remove_in_brackets(self, parent: Array | Table, pairs: list[Pair]) -> Iterator[_Edit]:
        """Yield the edits that add and remove entries and their commas between `[]` or `{}`."""
        separator = ",\n" + self._indentation(parent) if self._has_line_per_entry(parent) else ", "
        places = [_place(entry) for entry in parent.written]
        # The text between the end of one entry and the start of the next holds the first entry's comma and comment.
        # That text is kept or removed together with the first entry.
        next_starts = {place: following.start for place, following in pairwise(places)}
        remaining = sum(after is not None for _, after in pairs)  # entries of the result that are still to come
        position = places[0].start
        for before, after in pairs:
            if after:
                remaining -= 1
            if before:
                place = _place(before)
                position = next_starts.get(place, place.end)
                if not after:
                    yield _Edit(place.start, position, "")
                elif not remaining:  # now the last entry, so it loses its comma
                    yield _Edit(place.end, position, "")
                elif place == places[-1]:  # no longer the last entry, so it needs a comma
                    yield _Edit(position, position, separator)
            elif after:
                text = self._write_entry(parent, after)
                yield _Edit(position, position, text + separator if remaining else text)

    def _write_entry(self, parent: Array | Table, entry: Entry) -> str:
        """Return the text of `entry`, formatted in the style of `parent`, the mapping or list that holds it.

        If the text has several lines, all lines but the first are indented.
        """
        if self.is_json:
            name = f"{to_json(Scalar(entry.name))}: " if isinstance(parent, Table) else ""
            return name + self._write_json(parent, entry.value)
        collection = Table({entry.name: entry}) if isinstance(parent, Table) else Array([entry])
        if not parent.is_block:
            return to_yaml(collection, inline=True)[1:-1]  # without the brackets
        return self._indent(parent, to_yaml(collection, quote_lines=self.quote_lines))

    def _write_json(self, parent: Array | Table, value: Node) -> str:
        """Format a value as JSON, in the style of `parent`.

        If `parent` has each entry on its own line, the value is laid out in the same way, with the file's indentation.
        """
        if isinstance(value, Scalar):
            return to_json(value)
        if self._first_indentation and self._has_line_per_entry(parent):
            return self._indent(parent, to_json(value, self._first_indentation))
        return to_json(value)

    @cached_property
    def _first_indentation(self) -> str:
        match = re.search(r"\n([ \t]+)", self.text)
        return match[1] if match else ""

    def _indent(self, parent: Array | Table, text: str) -> str:
        """Indent `text` to line up with the entries of `parent`. The first line and empty lines are not indented."""
        return re.sub(r"\n(?=.)", "\n" + self._indentation(parent), text)

    def _indentation(self, parent: Array | Table) -> str:
        first = _place(parent.written[0])
        return re.sub(r"\S", " ", self._line_before(first.start))

    def _has_line_per_entry(self, parent: Array | Table) -> bool:
        # The whole file may be one line, so do not copy the text before the entry.
        first = _place(parent.written[0])
        return _BLANK.fullmatch(self.text, self._line_start(first.start), first.start) is not None

    def _line_before(self, position: int) -> str:
        """Return the text from the start of the line up to `position`."""
        return self.text[self._line_start(position) : position]

    def _line_start(self, position: int) -> int:
        return self._line_starts[bisect_right(self._line_starts, position) - 1]

    @cached_property
    def _line_starts(self) -> list[int]:
        return [0, *(line_break.end() for line_break in re.finditer("\n", self.text))]

    def _line_end(self, position: int) -> int:
        match = _LINE_END.search(self.text, position)
        assert match is not None
        return match.start()


def _align_by_name(old: Table, new: Table) -> Iterator[Pair]:
    """Pair the entries of two mappings by name, in the order of `new`.

    An entry that has moved is removed at its old position, and added at its new position. The order must be exact
    because a mapping inside a list is stored as JSON text, where a different order would be a different value.
    """
    positions = {name: position for position, name in enumerate(new.entries)}
    entries = list(new.entries.values())
    paired = 0  # the number of entries of `new` that have been yielded
    for before in old.written:
        position = positions.get(before.name, -1)
        if position < paired:  # the entry is gone, or has moved up
            yield before, None
            continue
        yield from ((None, added) for added in entries[paired:position])
        yield before, entries[position]
        paired = position + 1
    yield from ((None, added) for added in entries[paired:])


def _has_entries(node: Node) -> bool:
    if isinstance(node, Scalar):
        return False
    return bool(node.entries if isinstance(node, Table) else node.written)


def _place(entry: Entry) -> Place:
    assert entry.place is not None
    return entry.place
