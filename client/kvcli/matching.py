"""Finds the lines that two versions of a text have in common, in time proportional to their length.

difflib's own search takes quadratic time or worse, for example if every second line was removed, or if many lines are
repeated. This module replaces that search with the methods of git's and GNU's diff:

1. A line that only one version has cannot match, and is left out.
2. If the remaining lines differ by few edits, Myers' algorithm finds the shortest diff.
3. Otherwise, the lines that occur once in each version are matched first, as in patience diff. Myers' algorithm then
   matches the lines between them, a few edits at a time. The diff is correct, but may not be the shortest.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from difflib import Match, SequenceMatcher
from typing import Final, NamedTuple, TypeAlias

_Lines: TypeAlias = Sequence[Hashable]
_Position: TypeAlias = tuple[int, int]  # an index in the old lines, and an index in the new lines

# The limits on the edits of one search, whose time grows with the square of its edits. The first search of a diff has
# the higher limit. The searches between unique lines have the lower limit, because there can be many of them.
_SHORTEST_DIFF_EDITS_MAX: Final = 100
_STEP_EDITS_MAX: Final = 16


class Matcher(SequenceMatcher[Hashable]):
    """A `SequenceMatcher` whose opcodes come from this module's search."""

    def __init__(self, old: _Lines, new: _Lines) -> None:
        super().__init__(None, (), ())  # given the lines, difflib would index them for its own search
        self._old = old
        self._new = new

    def get_matching_blocks(self) -> list[Match]:
        """Return the runs of equal lines. As in difflib, the last run is empty, and marks the ends of the versions."""
        blocks: list[Match] = []
        for old_index, new_index in _match(self._old, self._new):
            last = blocks[-1] if blocks else None
            if last and (last.a + last.size, last.b + last.size) == (old_index, new_index):
                blocks[-1] = Match(last.a, last.b, last.size + 1)
            else:
                blocks.append(Match(old_index, new_index, 1))
        return [*blocks, Match(len(self._old), len(self._new), 0)]


def unified_diff(old: Sequence[bytes], new: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the hunks of a unified diff, line by line. The lines have no line breaks."""
    for hunk in Matcher(old, new).get_grouped_opcodes():
        _, old_start, _, new_start, _ = hunk[0]
        _, _, old_end, _, new_end = hunk[-1]
        yield b"@@ -%s +%s @@" % (_format_span(old_start, old_end), _format_span(new_start, new_end))
        for tag, old_start, old_end, new_start, new_end in hunk:
            if tag == "equal":
                yield from (b" " + line for line in old[old_start:old_end])
            else:
                yield from (b"-" + line for line in old[old_start:old_end])
                yield from (b"+" + line for line in new[new_start:new_end])


def _format_span(start: int, end: int) -> bytes:
    """Format a hunk's first line number and its length. An empty span has the number of the line before it."""
    length = end - start
    if length == 1:
        return b"%d" % end
    return b"%d,%d" % (start + 1 if length else start, length)


def _match(old: _Lines, new: _Lines) -> list[_Position]:
    """Return the positions of matching lines, in order."""
    common = set(old).intersection(new)
    old_indexes = [index for index, line in enumerate(old) if line in common]
    new_indexes = [index for index, line in enumerate(new) if line in common]
    matches = _match_common([old[index] for index in old_indexes], [new[index] for index in new_indexes])
    return [(old_indexes[old_index], new_indexes[new_index]) for old_index, new_index in matches]


def _match_common(old: _Lines, new: _Lines) -> list[_Position]:
    end = (len(old), len(new))
    matches, reached = _search(old, new, (0, 0), end, _SHORTEST_DIFF_EDITS_MAX)
    if reached == end:
        return matches

    matches = []
    start = (0, 0)
    for anchor in [*_match_unique(old, new), end]:
        matches += _match_between(old, new, start, anchor)
        matches.append(anchor)
        start = (anchor[0] + 1, anchor[1] + 1)
    return matches[:-1]


def _match_unique(old: _Lines, new: _Lines) -> list[_Position]:
    """Return the longest sequence of lines that occur once in each version, and are in the same order in both."""
    counts = Counter(old) + Counter(new)  # both versions have every line, so 2 means once in each
    new_indexes = {line: index for index, line in enumerate(new) if counts[line] == 2}
    # This is patience sorting. `ends[n]` is the lowest new index at which a sequence of n + 1 lines ends, and
    # `paths[n]` is that sequence.
    ends: list[int] = []
    paths: list[_Path] = []
    for old_index, line in enumerate(old):
        new_index = new_indexes.get(line)
        if new_index is not None:
            length = bisect_left(ends, new_index)
            path = _Path(old_index + 1, new_index + 1, 1, paths[length - 1] if length else None)
            ends[length : length + 1] = [new_index]
            paths[length : length + 1] = [path]
    return paths[-1].matches() if paths else []


def _match_between(old: _Lines, new: _Lines, start: _Position, end: _Position) -> list[_Position]:
    """Match the lines from `start` to `end`, in steps that each go as far as a few edits allow."""
    # Match the common tail first. A step could not look past a long insertion to find it.
    old_end, new_end = end
    while old_end > start[0] and new_end > start[1] and old[old_end - 1] == new[new_end - 1]:
        old_end -= 1
        new_end -= 1

    matches = []
    while start[0] < old_end and start[1] < new_end:
        step, start = _search(old, new, start, (old_end, new_end), _STEP_EDITS_MAX)
        matches += step
    return matches + _Path(*end, end[0] - old_end, None).matches()


class _Path(NamedTuple):
    """A way through both versions: the path `before`, an edit, and `size` equal lines that end at the two indexes."""

    old_end: int
    new_end: int
    size: int
    before: "_Path | None"

    def matches(self) -> list[_Position]:
        """Return the positions of the path's equal lines, in order."""
        backwards = []
        path: _Path | None = self
        while path is not None:
            backwards += [(path.old_end - back, path.new_end - back) for back in range(1, path.size + 1)]
            path = path.before
        return backwards[::-1]


def _search(
    old: _Lines, new: _Lines, start: _Position, end: _Position, edits_max: int
) -> tuple[list[_Position], _Position]:
    """Search for the shortest diff from `start` to `end`, by Myers' algorithm.

    Return the matches and the position reached. That is `end`, or else the furthest position within `edits_max` edits.
    """
    old_end, new_end = end

    def slide(old_index: int, new_index: int, before: _Path | None) -> _Path:
        first = old_index
        while old_index < old_end and new_index < new_end and old[old_index] == new[new_index]:
            old_index += 1
            new_index += 1
        return _Path(old_index, new_index, old_index - first, before)

    def progress(path: _Path) -> tuple[int, int]:
        # Of two paths that came equally far, prefer the path that has more nearly the same number of lines left in both
        # versions.
        return path.old_end + path.new_end, -abs((old_end - path.old_end) - (new_end - path.new_end))

    paths = [slide(*start, None)]  # the furthest path on each diagonal, with the same number of edits
    for _ in range(edits_max):
        if any((path.old_end, path.new_end) == end for path in paths):
            break
        # Each path goes on by adding a line or by removing a line. Where two paths meet on a diagonal, the path that
        # has come further is kept.
        steps: dict[int, tuple[int, int, _Path]] = {}
        for path in paths:
            diagonal = path.old_end - path.new_end
            rival = steps.get(diagonal - 1)
            if path.new_end < new_end and (rival is None or rival[0] <= path.old_end):
                steps[diagonal - 1] = (path.old_end, path.new_end + 1, path)
            if path.old_end < old_end:
                steps[diagonal + 1] = (path.old_end + 1, path.new_end, path)
        paths = [slide(*step) for step in steps.values()]
    best = max(paths, key=progress)
    return best.matches(), (best.old_end, best.new_end)
