"""The file formats of `kv-client import` and `export`."""

import io
import json
import re

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from kvcli import formats
from kvcli.formats import FormatError, merge_layers, read_layer

AWKWARD = [
    *("", " ", "no", "y", "010", "08", "1.10", "1.5", "-0", "-0.0", "1e3", "1e+16", "12", "1:30", "~", "null", "true"),
    *("<<", "=", "*a", "a: b", "#", "---", "2026-01-01", "{}", "[]", "[1,2]", "[1.10]", "[NaN]", "${HOME}", "\\"),
    *("a\n", " a\n\n", "a \nb", "\n", "\r\n", "\t", "\x85", "\u2028", "\ufeff", "\0", "'", '"', "[" * 200 + "]" * 200),
]
texts = st.sampled_from(AWKWARD) | st.lists(st.sampled_from(AWKWARD), max_size=3).map("".join) | st.text(max_size=5)
names = texts.filter(lambda name: "/" not in name)
documents = st.recursive(
    texts | st.none() | st.booleans() | st.integers() | st.floats(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=4,
)
lists = st.lists(documents, max_size=2).map(lambda items: json.dumps(items, ensure_ascii=False))
paths = st.lists(st.sampled_from("ab") | texts, min_size=1, max_size=3).map("/".join)
scalars = texts | st.booleans() | st.integers(-(10**9), 10**9)
trees = st.recursive(
    scalars | st.lists(scalars, max_size=3), lambda inner: st.dictionaries(names, inner, max_size=3), max_leaves=6
)


def read_tree(data: bytes, file_format: str, prefix: bytes) -> dict[bytes, bytes]:
    return merge_layers([read_layer(data, file_format, prefix)])


def write_tree(values, file_format: str, prefix: bytes, existing: bytes = b"") -> bytes:
    return formats.write_tree(values, file_format, prefix, existing=existing).data


def read(text: str, file_format: str) -> dict[str, str]:
    values = read_tree(text.encode(errors="surrogateescape"), file_format, b"app/")
    return {key.decode().removeprefix("app/"): value.decode() for key, value in values.items()}


def flatten(tree, folder=""):
    for name, value in tree.items():
        if isinstance(value, dict) and value:
            yield from flatten(value, f"{folder}{name}/")
        elif value is not None:
            yield folder + name, value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def assert_agrees(keys: dict[str, str], tree) -> None:
    """Assert that the keys say what another parser has read. Only a number may be spelled differently."""
    expected = dict(flatten(tree))
    assert keys.keys() == expected.keys()
    for name, text in keys.items():
        assert text == expected[name] or json.dumps(json.loads(text), ensure_ascii=False) == expected[name]


def fits_double_quotes(text: str) -> bool:
    """Return whether a `.env` file can hold `text`. The escape of a carriage return could be mistaken for a path."""
    return "${" not in text and not re.search(r"\r\w\w|[:.%]\r|^\\[\w.-]+\r", text)


def to_toml(value) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{to_toml(name)} = {to_toml(item)}" for name, item in value.items()) + "}"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


@pytest.mark.long
@given(st.dictionaries(paths, texts | lists, max_size=6))
def test_any_text_keys_survive_an_export(keys):
    values = {f"app/{key}".encode(): value.encode() for key, value in keys.items()}
    as_yaml, as_json = write_tree(values, "yaml", b"app/"), write_tree(values, "json", b"app/")
    assert read_tree(as_yaml, "yaml", b"app/") == read_tree(as_json, "json", b"app/") == values
    assert_agrees(keys, yaml.safe_load(as_yaml))
    assert_agrees(keys, json.loads(as_json))


@given(st.dictionaries(st.binary(min_size=1), st.binary(), max_size=3))
def test_any_bytes_survive_json_lines(values):
    lines = b"".join(formats.encode_line(*pair) for pair in values.items())
    assert dict(formats.parse_lines(io.BytesIO(lines), b"")) == values


@pytest.mark.slow
@given(trees)
def test_a_tree_gives_the_same_keys_in_every_format(value):
    tree = {"root": value}
    for file_format, text in ("yaml", yaml.dump(tree)), ("json", json.dumps(tree)), ("toml", f"root={to_toml(value)}"):
        assert read(text, file_format) == dict(flatten(tree))


@pytest.mark.slow
@given(st.dictionaries(st.text("AZaz_.", min_size=1), texts.filter(fits_double_quotes), max_size=4))
def test_any_text_survives_an_env_file(variables):
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "\r": "\\r"})
    assert (
        read("".join(f'{name}="{text.translate(escapes)}"\n' for name, text in variables.items()), "env") == variables
    )


@pytest.mark.parametrize("file_format", ["yaml", "json"])
def test_deep_keys_survive_an_export(file_format):
    values = {b"a/" * 2000: b"[" * 30 + b"]" * 30, b"b": b"[" * 5000 + b"]" * 5000}
    assert read_tree(write_tree(values, file_format, b""), file_format, b"") == values


@pytest.mark.parametrize(
    ("file_format", "text", "expected"),
    [
        ("yaml", "no: no\n010: 010\nv: 1.10\nt: ~\ne:", {"no": "no", "010": "010", "v": "1.10"}),
        (
            "yaml",
            "a: [no, 010, 1.10, 80, '80', !!str 8, true, ~]",
            {"a": '["no", "010", 1.10, 80, "80", "8", true, null]'},
        ),
        ("yaml", "a: &a {x: 1}\nb: {y: 2, <<: [*a, {x: 3, y: 3}]}", {"a/x": "1", "b/x": "1", "b/y": "2"}),
        ("yaml", "\ufeff---\r\na: |\r\n  b\r\n---\r\n", {"a": "b\n"}),
        ("json", '{"a": 1.10, "b": [1.10, 1e400], "c": null}', {"a": "1.10", "b": "[1.10, 1e400]"}),
        ("toml", "a = 1.10\nd = 2026-01-01\n[[t]]\nx = inf", {"a": "1.10", "d": "2026-01-01", "t": '[{"x": "inf"}]'}),
        ("env", "# note\r\nexport A=$HOME # note\r\n\r\nB= # note\nC='a\nb'", {"A": "$HOME", "B": "", "C": "a\nb"}),
    ],
)
def test_values_stay_as_written(file_format, text, expected):
    assert read(text, file_format) == expected


def bomb(template: str) -> str:
    levels = (f"n{n + 1}: &n{n + 1} {template.replace('@', f'*n{n}')}\n" for n in range(60))
    return "n0: &n0 {a: b}\n" + "".join(levels)


@pytest.mark.parametrize(
    ("file_format", "text", "place"),
    [
        ("yaml", "a: 1\nb: [\n", "line 3"),
        ("yaml", "a:\n  b: 1\n  b: 2", "line 3: 'a/b'"),
        ("yaml", "a: {b: 1}\na: {c: 1}", "line 2: 'a'"),
        ("yaml", "a: [{b: 1, 'b': 2}]", "'a/0/b'"),
        ("yaml", "a: {b: 1}\na/b: 2", "line 2: 'a/b'"),
        ("yaml", "a: 1\n---\nb: 2", "line 3"),
        ("yaml", "a: &a [*a]", "line 1"),
        ("yaml", "a: {{ template }}", "line 1"),
        ("yaml", "a: {<<: 1}", "line 1"),
        ("yaml", "\na: !!python/object/apply:os.getpid []", "line 2"),
        ("yaml", "\na: \0", "line 2"),
        ("yaml", "\na: \udcff", "line 2"),
        ("yaml", "a: " + "[" * 100_000, "line 1"),
        ("yaml", bomb("[@, @]"), "line 16"),
        ("yaml", bomb("{a: @, b: {<<: @}}"), "aliases"),
        ("yaml", "- a", "top level"),
        ("json", '{"a": 1,\n"b"}', "line 2"),
        ("json", '{"a": {"b": 1, "b": 1}}', "'a/b'"),
        ("json", '{"a": ["\\ud800"]}', "'a'"),
        ("json", '{"a":\n "cut', "line 2: Unterminated string starting at column 2"),
        ("json", "[" * 1_000_000, "too deep"),
        ("toml", "a = 1\na = 2\n", "line 2"),
        ("toml", '"a/b" = 1\na.b = 2', "'a/b'"),
        ("env", "A=1\n\n\nA=2", "line 4: 'A'"),
        ("env", "A=1\nB='open", "line 2"),
        ("env", "A=1\nB", "line 2"),
        ("env", "A=1\nB=${PATH}", "line 2: 'B' uses the variable 'PATH'"),
        ("env", "A=${B}\nB=1", "line 1"),
        ("env", "A0=x\n" + "".join(f"A{n + 1}=${{A{n}}}${{A{n}}}\n" for n in range(60)), "MiB"),
    ],
    ids=lambda value: ascii(value[:24]),
)
def test_errors_name_the_place(file_format, text, place):
    with pytest.raises(FormatError, match=re.escape(place)):
        read(text, file_format)


def test_format_follows_the_name():
    files = ["a.YML", "a.env.json", "dir/.env", ".env.local", "a.toml.example", "a.yaml/keys", "-"]
    assert [formats.format_of(file) for file in files] == ["yaml", "json", "env", "env", "toml", "jsonl", "jsonl"]
