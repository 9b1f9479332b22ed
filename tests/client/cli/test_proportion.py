"""Diffs, exports and imports cost in proportion to their input (Proportion), whatever its shape."""

import difflib
import json
import random

import pytest
from kvcli import formats
from kvcli.output.plans import print_differences
from kvclient.model.changes import Difference
from kvclient.model.results import KeyValue

from tests.counting import count_lines

pytestmark = pytest.mark.slow


def numbered(count: int, *, period: int = 10**9) -> list[str]:
    return [f"item {number % period}" for number in range(count)]


def shuffled(lines: list[str]) -> list[str]:
    return random.Random(1).sample(lines, len(lines))


CHANGES = {
    "every second removed": lambda count: (numbered(count), numbered(count)[::2]),
    "every second added": lambda count: (numbered(count)[::2], numbered(count)),
    "reversed": lambda count: (numbered(count), numbered(count)[::-1]),
    "repeated and thinned": lambda count: (numbered(count, period=101), numbered(count, period=101)[::2]),
    "repeated and shuffled": lambda count: (numbered(count, period=101), shuffled(numbered(count, period=101))),
}


def assert_proportional(job, size: int) -> None:
    """Check that five times `size` costs at most seven times as much."""
    with count_lines() as small:
        job(size)
    with count_lines() as large:
        job(5 * size)
    assert large.lines < 7 * small.lines


def diff(capsys, old: list[str], new: list[str]) -> list[str]:
    old_kv, new_kv = (KeyValue(b"k", "\n".join(lines).encode(), 1, 1, 1, 0) for lines in (old, new))
    print_differences([Difference(b"k", old_kv, new_kv)])
    return capsys.readouterr().out.splitlines()[2:]


def apply(hunks: list[str], old: list[str]) -> list[str]:
    new = []
    position = 0
    for line in hunks:
        if line.startswith("@"):
            start = int(line.split()[1][1:].partition(",")[0]) - 1
            new += old[position:start]
            position = start
            continue
        if line[0] in " -":
            assert old[position] == line[1:]
            position += 1
        if line[0] in " +":
            new.append(line[1:])
    return new + old[position:]


def count_edits(hunks: list[str]) -> int:
    return sum(line[0] in "+-" for line in hunks)


@pytest.mark.parametrize("change", CHANGES)
def test_diff_is_proportional(capsys, change):
    def job(count: int) -> None:
        old, new = CHANGES[change](count)
        assert apply(diff(capsys, old, new), old) == new

    assert_proportional(job, 400)


def test_diff_of_random_edits_is_correct_and_no_longer_than_the_edits(capsys):
    rng = random.Random(1)
    for _ in range(200):
        old = rng.choices(numbered(rng.choice([2, 5, 500])), k=rng.randint(2, 200))
        new = old.copy()
        edit_count = rng.choice([1, 5, 40, 150])
        for _ in range(edit_count):
            if len(new) > 2 and rng.random() < 0.5:
                del new[rng.randrange(len(new))]
            else:
                new.insert(rng.randint(0, len(new)), rng.choice([*old, "other"]))
        hunks = diff(capsys, old, new)
        assert apply(hunks, old) == new
        assert count_edits(hunks) <= edit_count or edit_count > 100


@pytest.mark.parametrize("period", [1, 3, 10**9])
def test_diff_of_a_long_value_shows_only_what_changed(capsys, period):
    old = numbered(8000, period=period)
    assert count_edits(diff(capsys, old, [*old[:10], "first", *old[10:7000], "second", *old[7000:]])) == 2
    assert count_edits(diff(capsys, old, old[:1000] + old[1301:])) == 301


def test_diff_has_the_format_of_difflib(capsys):
    old = numbered(30)
    new = ["first", *old[:12], "changed", *old[13:29]]
    assert diff(capsys, old, new) == list(difflib.unified_diff(old, new, lineterm=""))[2:]


@pytest.mark.parametrize("change", CHANGES)
def test_export_over_a_list_is_proportional(change):
    def job(count: int) -> None:
        old, new = CHANGES[change](count)
        existing = "items:\n" + "".join(f"- {item}\n" for item in old)
        result = formats.write_tree({b"items": json.dumps(new).encode()}, "yaml", b"", existing=existing.encode())
        assert result.data.decode() == "items:\n" + "".join(f"- {item}\n" for item in new)

    assert_proportional(job, 400)


def test_export_over_a_long_list_keeps_the_comments_of_the_remaining_items():
    lines = [f"- {item} # about {item}\n" for item in numbered(1000)]
    values = {b"items": json.dumps(numbered(1000)[::3]).encode()}
    result = formats.write_tree(values, "yaml", b"", existing="".join(["items:\n", *lines]).encode())
    assert result.data.decode() == "".join(["items:\n", *lines[::3]])


def test_import_of_many_files_is_proportional(cli, tmp_path):
    def job(count: int) -> None:
        files = [tmp_path / f"{number}.json" for number in range(count)]
        for file in files:
            file.write_text(json.dumps({file.stem: dict.fromkeys(numbered(20), 1)}))
        cli.ok("import", *map(str, files), "--prefix", "app/", "--dry-run")

    job(1)  # imports the command's modules
    assert_proportional(job, 8)
