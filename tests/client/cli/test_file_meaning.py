"""Imports and exports, judged by each file's own parser."""

import io
import itertools
import json
import random
import string
import subprocess
from contextlib import suppress

import pytest
import yaml
from dotenv import dotenv_values
from kvcli import formats
from kvcli.formats import FormatError
from kvcli.formats.pitfalls import check_lists

from tests.client.cli.test_formats import AWKWARD, assert_agrees, flatten, read, write_tree
from tests.seeds import seeds

NAMES = ["a", "b", "c", "d", "é😀", "on", "80", "example.org/tier", "x y", "two\nlines"]
# PyYAML writes these in ways that YAML 1.2 reads differently: as numbers, and not as line breaks.
DISPUTED = ["08", "1e3", "1e+16", "\x85", "\u2028"]
WORDS = [text for text in AWKWARD if len(text) < 20 and text not in DISPUTED]
WORDS += ["one\ntwo\n", "é😀", "False", "a long line " * 9]
SCALARS = [None, None, True, False, 0, -7, 2**63, 0.5, 0.00001, 1e30]


def generate(rng: random.Random, shared: list, depth: int = 3):
    """Generate a value. PyYAML writes a collection that is drawn again from `shared` as an alias."""
    choice = rng.random()
    if depth == 0 or choice < 0.4:
        return rng.choice(rng.choice([WORDS, SCALARS]))
    if shared and choice < 0.45:
        return rng.choice(shared)
    children = {name: generate(rng, shared, depth - 1) for name in rng.sample(NAMES, rng.randrange(4))}
    shared.append(children if choice < 0.8 else list(children.values()))
    return shared[-1]


def dump(rng: random.Random, tree, file_format: str) -> str:
    if file_format == "json":
        text = json.dumps(tree, indent=rng.choice([None, 0, 2, "\t"]), ensure_ascii=rng.random() < 0.5)
    else:
        text = yaml.safe_dump(
            tree,
            default_flow_style=rng.choice([False, False, None, True]),
            default_style=rng.choice([None, None, None, "|", ">", '"']),
            indent=rng.choice([2, 4]),
            allow_unicode=rng.random() < 0.5,
            explicit_start=rng.random() < 0.3,
            sort_keys=False,
        )
        endings = ["", "", "", "", "  # a: - note", "\n", "\n        # note"]
        commented = "\n".join(line + rng.choice(endings) for line in text.split("\n")[:-1])
        with suppress(yaml.YAMLError, ValueError, KeyError):
            if yaml.safe_load(commented) == tree:  # no comment has landed inside a value
                text = commented
    return (text + rng.choice(["", "\n"])).replace("\n", rng.choice(["\n", "\n", "\r\n"]))


def members(tree):
    """Yield each mapping outside lists with each of its names."""
    for name, value in tree.items():
        yield tree, name
        if isinstance(value, dict):
            yield from members(value)


def change(rng: random.Random, value):
    """Return another value of the same type."""
    match value:
        case str():
            return rng.choice(WORDS)
        case bool():
            return not value
        case int() | float():
            return rng.choice([value + 1, 0.00002])
        case list():
            items = [change(rng, item) if rng.random() < 0.4 else item for item in value if rng.random() < 0.8]
            items.insert(rng.randint(0, len(items)), generate(rng, [], depth=2))
            return items
        case dict():
            return {name: change(rng, item) for name, item in value.items() if rng.random() < 0.7} | {"new": 1}
    return "set"


def make_three_changes(rng: random.Random, tree) -> None:
    leaves = [(table, name) for table, name in members(tree) if not isinstance(table[name], dict)]
    table, name = leaves.pop(rng.randrange(len(leaves)))
    table[name] = change(rng, table[name])
    table, _ = rng.choice(list(members(tree)))
    table["added"] = rng.choice(["text", "null", "no", "", "a\nb\n", 7, 0.00001, False, [1, "2"], {"deep": 1}])
    deletable = [(table, name) for table, name in leaves if len(table) > 1 and table[name] is not None]
    if deletable:
        table, name = rng.choice(deletable)
        del table[name]


def export(text: str, changes: dict[str, str | None], file_format: str = "yaml") -> str:
    """Import a file, change or delete keys, and export onto the file."""
    keys = read(text, file_format) | changes
    values = {name.encode(): value.encode() for name, value in keys.items() if value is not None}
    return write_tree(values, file_format, b"", text.encode()).decode()


def check_three_changes(rng: random.Random, text: str, file_format: str) -> None:
    load = yaml.safe_load if file_format == "yaml" else json.loads
    tree = json.loads(json.dumps(load(text)))  # no longer shares what aliases did
    assert_agrees(read(text, file_format), tree)
    assert export(text, {}, file_format) == text
    before = dict(flatten(tree))
    make_three_changes(rng, tree)
    after = dict(flatten(tree))
    changes = {name: after.get(name) for name in before | after if before.get(name) != after.get(name)}
    exported = export(text, changes, file_format)
    assert json.dumps(load(exported), sort_keys=True) == json.dumps(tree, sort_keys=True)
    assert dict(flatten(load(exported))) == after
    assert_agrees(read(exported, file_format), tree)


@pytest.mark.slow
@pytest.mark.parametrize("file_format", ["yaml", "json"])
@pytest.mark.parametrize("seed", seeds([0], "generated", per_run=2))
def test_export_changes_just_what_has_changed(seed, file_format):
    rng = random.Random(seed)
    for _ in range(100):
        shared = []
        tree = {name: generate(rng, shared) for name in rng.sample(NAMES, 3)} | {"last": rng.choice(WORDS)}
        text = dump(rng, tree, file_format)
        try:
            check_three_changes(rng, text, file_format)
        except FormatError:
            if "&id" not in text:  # only an anchor is a reason to refuse
                raise


def merge(earlier, later):
    if not (isinstance(earlier, dict) and isinstance(later, dict)):
        return later
    return earlier | {name: merge(earlier.get(name), value) for name, value in later.items()}


def typed_settings(tree, path=()):
    """Yield the names and the JSON of each scalar and list."""
    for name, value in tree.items():
        if isinstance(value, dict):
            yield from typed_settings(value, (*path, name))
        elif value is not None:
            yield (*path, name), json.dumps(value)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds([0], "generated", per_run=2))
def test_export_onto_layers_changes_just_what_has_changed(seed):
    rng = random.Random(seed)
    for _ in range(100):
        generated = [{name: generate(rng, []) for name in rng.sample(NAMES[:4], 3)} for _ in range(3)]
        first, second, last = json.loads(json.dumps(generated))
        first["version"] = "1.2"
        texts = [dump(rng, tree, "yaml").encode() for tree in (first, second, last)]
        layers = [formats.read_layer(text, "yaml", b"") for text in texts]
        options = {"existing": texts[-1], "bases": [layer.tree for layer in layers[:-1]]}
        assert formats.write_tree(formats.merge_layers(layers), "yaml", b"", **options).data == texts[-1]

        base = merge(first, second)
        tree = json.loads(json.dumps(merge(base, last)))
        make_three_changes(rng, tree)
        values = {name.encode(): text.encode() for name, text in flatten(tree)}
        exported = yaml.safe_load(formats.write_tree(values, "yaml", b"", **options).data)
        assert dict(typed_settings(merge(base, exported))) == dict(typed_settings(tree))
        assert ("version" in exported) == (tree.get("version") != "1.2")


@pytest.mark.parametrize("text", [b"", b"# nothing yet\n", b"a: {}\n", b"a: {b: 1}\n"])
def test_layer_that_overrides_nothing_stays_as_it_is(text):
    base = formats.read_layer(b"a: {b: 1}", "yaml", b"")
    assert formats.write_tree(base.values, "yaml", b"", existing=text, bases=[base.tree]).data == text


SPELLINGS = [
    *("False", "TRUE", "~", "Null", "'null'", "''"),
    *("0.00001", "1.10", "1.0e-05", ".5", "1.", "0x1F", "0b11", "9007199254740993"),
]


@pytest.mark.parametrize("written", SPELLINGS)
def test_scalar_keeps_its_meaning_in_the_store_and_in_a_new_file(written):
    text = f"alone: {written}\nlisted: [{written}, {{in: {written}}}]\nempty:\nexample.org/tier: web # note\n"
    tree = yaml.safe_load(text)
    keys = read(text, "yaml")
    assert_agrees(keys, tree)
    assert export(text, {}) == text
    for new in yaml.safe_load(export("", keys)), json.loads(export("{}", keys, "json")):
        assert new["listed"] == tree["listed"]
        assert new.get("alone") == ("1.10" if written == "1.10" else tree["alone"])  # it may be a version


@pytest.mark.parametrize("written", ["+46701234567", "1_000", "0644", "0o17", "22:22", "1e3", ".inf", "2026-01-01"])
def test_list_item_that_parsers_disagree_on_is_reported(written):
    layer = formats.read_layer(f"a: {written}\nb:\n- c: {written}\nd: ['{written}']".encode(), "yaml", b"")
    assert layer.values[b"a"].decode() == json.loads(layer.values[b"b"])[0]["c"] == written
    (warning,) = check_lists(layer.tree)
    assert "line 3: 'b'" in warning


@pytest.mark.parametrize(
    ("text", "changes", "expected"),
    [
        ('\ufeff# top\na:   "1.2"  # why\n\nb: 1\n', {"a": "1.3"}, '\ufeff# top\na:   "1.3"  # why\n\nb: 1\n'),
        ("a: yes\nb: 0644\nc: 1", {"a": "no", "b": "0600", "c": "x"}, "a: no\nb: 0600\nc: x"),
        ("a: 1\nb:\n    c: 1\n# end\n", {"a": None, "b/d": "2"}, "b:\n    c: 1\n    d: 2\n# end\n"),
        ("a: {b: 1}\nc: 1\n", {"a/b": None}, "c: 1\n"),
        ("a: {b: 1}\nc: 1\n", {"a/b": None, "a": "{}"}, "a: {}\nc: 1\n"),
        ("a: {b: 1}\n", {"a": "x"}, "a: x\na/b: 1\n"),
        ("a: 1 # why\nb:\n", {"a": None, "a/x": "1", "b/y": "2"}, "a: # why\n  x: 1\nb:\n  'y': 2\n"),
        ("a: {x.org/b: 1}", {"a/y.org/c": "2"}, "a: {x.org/b: 1, y.org/c: 2}"),
        ("a:\n  - yes # why\n  - 2\n", {"a": '[0, "yes", 3]'}, "a:\n  - 0\n  - yes # why\n  - 3\n"),
        ("a: [\n  1, # one\n  2, # two\n  3\n]", {"a": "[1, 3]"}, "a: [\n  1, # one\n  3\n]"),
        ("a:\n- b: 1\n  c: 2\n", {"a": '[{"c": 2}]'}, "a:\n- c: 2\n"),
        ("a:\n-   b: 1\n", {"a": "[[1, 2]]"}, "a:\n- - 1\n  - 2\n"),
        ("a: x # why\n", {"a": "1\n2\n"}, "a: | # why\n  1\n  2\n"),
        ("a: x\n  # why\n", {"a": "1\n2\n"}, 'a: "1\\n2\\n"\n  # why\n'),
        ("a: &x 1\nb: *x\n", {"a": "2", "b": "2"}, "a: &x 2\nb: *x\n"),
        ("a: &x 1\nb: *x\n", {"a": "2"}, "a: &x 2\nb: 1\n"),
        ("a: &x {k: 1}\nb:\n  <<: *x\n", {"b/k": "2"}, "a: &x {k: 1}\nb:\n  <<: *x\n  k: 2\n"),
        ("a: &x {k: no}\nb:\n  <<: *x\n", {"a/k": "2"}, "a: &x {k: 2}\nb:\n  <<: *x\n  k: no\n"),
        ("{a: 16, b: 0.25, c: 1}", {"a": "1.10", "b": "0.50", "c": "1.5"}, "{a: '1.10', b: '0.50', c: 1.5}"),
        ("tag: 1.9\nratio: 0.25\n", {"tag": "1.10", "ratio": "2.0"}, "tag: '1.10'\nratio: 2.0\n"),
        ("a: 1.5\nb: 7\n", {"a": "12e3", "b": "1" * 30}, f"a: '12e3'\nb: '{'1' * 30}'\n"),
        ("a: +461\nb: 0042\nc: +1\n", {"a": "+462", "b": "1_2"}, "a: '+462'\nb: '1_2'\nc: +1\n"),
        ("a: [1_000, x]\n", {"a": '["1_000", "z"]'}, "a: [1_000, z]\n"),
        ("a: >- # why\n  x # text\n", {"a": "z"}, "a: z # why\n"),
        ("a: # why\n- 1\n", {"a": "[]"}, "a: [] # why\n"),
        ("{a: 2026-01-01}", {"a": "2026-02-30"}, "{a: '2026-02-30'}"),
        ("a: x\nb: [22:22]\n", {"a": "😀", "b": '["21:21"]'}, "a: 😀\nb: [!!int '21:21']\n"),
        ("# nothing yet", {"a": "1"}, "# nothing yet\na: 1\n"),
    ],
)
def test_export_keeps_the_rest_of_the_text(text, changes, expected):
    assert export(text, changes) == expected


@pytest.mark.parametrize(
    ("changes", "reason"), [({"b/k": None}, "'b/k'"), ({"a/new": "1"}, "'b/new'"), ({"a/k": None}, "alias")]
)
def test_change_that_an_anchor_prevents_is_refused(changes, reason):
    with pytest.raises(FormatError, match=reason):
        export("a: &x {k: 1}\nb: {<<: *x, own: 1}\n", changes)


def test_mapping_that_goes_with_its_last_key_is_reported():
    existing = b"job: {name: a, needs: {}, permissions: {contents: read}}\nold: {deep: {key: 1}}\n"
    result = formats.write_tree({b"ci/job/name": b"a"}, "yaml", b"ci/", existing=existing)
    assert yaml.safe_load(result.data) == {"job": {"name": "a"}}
    assert result.removed_mappings == [b"ci/job/permissions", b"ci/old"]


def test_value_in_another_spelling_keeps_its_type_and_is_reported():
    values = {b"a": b"[1,2]", b"b": b"False", b"c": b"{}", b"c/d": b"1"}
    result = formats.write_tree(values, "yaml", b"", existing=b"a: [1]\nb: True\nc: {}\n")
    assert yaml.safe_load(result.data) == {"a": [1, 2], "b": False, "c": {"d": 1}}
    assert result.respelled_keys == [b"a", b"b"]
    assert write_tree(values, "yaml", b"", result.data) == result.data


@pytest.mark.parametrize("order", list(itertools.permutations(range(4), 3)), ids=str)
def test_list_items_keep_their_types_when_they_move_and_change(order):
    text = """
    mappings: [{id: a, v: 0644, 80: yes}, {id: b, v: '0644'}, {id: c, v: 2026-01-01}, {id: d, v: 22:22}]
    scalars: [no, 'on', 0644, 2026-01-01]
    """

    def rearrange(items):
        moved = [items[position] for position in order]
        return [item | {"new": 1} if isinstance(item, dict) else item for item in moved]

    changes = {name: json.dumps(rearrange(json.loads(value))) for name, value in read(text, "yaml").items()}
    expected = {name: rearrange(items) for name, items in yaml.safe_load(text).items()}
    assert yaml.safe_load(export(text, changes)) == expected


@pytest.mark.parametrize(
    ("file_format", "template"),
    [("yaml", "a: %s"), ("json", '{"a": %s}'), ("toml", "a = %s"), ("env", "A=%s"), ("env", "A=${B%s}")],
)
def test_messages_do_not_quote_a_password(file_format, template):
    for sign in string.punctuation.replace("_", ""):
        try:
            messages = check_lists(formats.read_layer((template % f"{sign}hunter2").encode(), file_format, b"").tree)
        except FormatError as error:
            messages = error.args
        assert "hunter2" not in str(messages)


@pytest.mark.parametrize("version", ["0.21.1", "1.0.1", "1.2.2", "1.2.4"])
def test_older_python_dotenv_stops_only_env_files(monkeypatch, version):
    monkeypatch.setattr("kvcli.formats.env.dotenv_version", version)
    with pytest.raises(FormatError, match=version):
        read("A= # comment", "env")
    assert read("A: b", "yaml") == {"A": "b"}


@pytest.mark.parametrize("version", ["1.2.5", "1.2.10", "1.10.0", "2.0.0rc1"])
def test_newer_python_dotenv_reads_env_files(monkeypatch, version):
    monkeypatch.setattr("kvcli.formats.env.dotenv_version", version)
    assert read("A= # comment", "env") == {"A": ""}


def test_env_file_is_expanded_as_by_python_dotenv():
    rng = random.Random(0)
    text = "V0=secret\nEMPTY=\n"
    for number in range(1, 60):
        earlier = f"V{rng.randrange(number)}"
        parts = ["pg://u:", f"${{{earlier}}}", f"${earlier}", "${EMPTY:-x}", "${V99:-default}", "$", " # c", "\\n"]
        quote = rng.choice(["", '"'])
        text += f"V{number}={quote}{''.join(rng.sample(parts, 3))}{quote}\n"
    assert read(text, "env") == dotenv_values(stream=io.StringIO(text))


@pytest.mark.slow
@pytest.mark.needs("helm")
def test_layers_merge_as_in_helm(tmp_path):
    shapes = [None, 1, "text", "{}", [1], [2, 3], {}, {"a": 1}, {"a": 2, "b": 2}, {"a": None, "c": 3}, {"a": {"b": 1}}]
    pairs = [(first, second) for first in shapes for second in shapes]
    files = [tmp_path / "base.yaml", tmp_path / "prod.yaml"]
    for index, file in enumerate(files):
        file.write_text(yaml.safe_dump({f"k{number}": pair[index] for number, pair in enumerate(pairs)}))
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: values, version: 1.0.0}")
    (tmp_path / "templates").mkdir()
    (tmp_path / "templates/values.yaml").write_text("{{ toYaml .Values }}")
    rendered = subprocess.check_output(["helm", "template", tmp_path, "-f", files[0], "-f", files[1]])
    merged = formats.merge_layers(formats.read_layer(file.read_bytes(), "yaml", b"") for file in files)
    assert_agrees({key.decode(): value.decode() for key, value in merged.items()}, yaml.safe_load(rendered))
