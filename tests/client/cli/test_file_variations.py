"""Files as other editors, systems and people write them give the same keys, or an error that names the cause."""

import codecs
import re
import subprocess
from pathlib import Path

import pytest
from kvcli.common import ExitCode
from kvcli.formats import FormatError

from tests.client.cli.runner import CliRunner, error_line
from tests.client.cli.test_file_meaning import export
from tests.client.cli.test_formats import read

BOM = "\N{BYTE ORDER MARK}"
NO_BREAK = "\N{NO-BREAK SPACE}"
INVISIBLE = [
    BOM,
    NO_BREAK,
    "\N{ZERO WIDTH SPACE}",
    "\N{IDEOGRAPHIC SPACE}",
    "\N{LEFT-TO-RIGHT MARK}",
    "\N{SOFT HYPHEN}",
]

KEYS = {"city": "Malmö 東京", "port": "5432"}
JSON_LINES = '{"key": "city", "value": "Malmö 東京"}\n{"key": "port", "value": "5432"}\n'
SAMPLES = {
    "yaml": "# note\ncity: Malmö 東京\nport: 5432\n",
    "json": '{\n  "city": "Malmö 東京",\n  "port": 5432\n}\n',
    "toml": '# note\ncity = "Malmö 東京"\nport = 5432\n',
    "env": "# note\ncity='Malmö 東京'\nport=5432\n",
    "jsonl": JSON_LINES,
}
VARIATIONS = {
    "clean": lambda text: text,
    "byte order mark": lambda text: BOM + text,
    "CRLF": lambda text: text.replace("\n", "\r\n"),
    "Notepad": lambda text: BOM + text.rstrip().replace("\n", "\r\n"),
    "no final line break": str.rstrip,
    "blank lines": lambda text: "\n" + text.replace("\n", "\n\n"),
    "byte order mark on a blank line": lambda text: f"{BOM}\r\n{text}",
    "trailing white space": lambda text: text.replace("\n", " \t\n"),
    "indented": lambda text: "  " + text.replace("\n", "\n  "),
}


@pytest.fixture(autouse=True)
def _in_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("file_format", SAMPLES)
def test_usual_variations_give_the_same_keys(monkeypatch, endpoint, file_format):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    for name, vary in VARIATIONS.items():
        data = vary(SAMPLES[file_format]).encode()
        Path(f"app.{file_format}").write_bytes(data)
        for arguments in ([f"app.{file_format}"], ["--format", file_format]):
            cli.ok("import", *arguments, stdin=data)
            assert cli.ok("export").decode() == JSON_LINES, name
            for key in KEYS:
                cli.ok("del", key)


@pytest.mark.parametrize("file_format", ["yaml", "json"])
@pytest.mark.parametrize("vary", VARIATIONS.values(), ids=VARIATIONS)
def test_export_keeps_the_usual_variations(file_format, vary):
    text = vary(SAMPLES[file_format])
    assert export(text, {"port": "1"}, file_format) == text.replace("5432", "1")


@pytest.mark.slow
@pytest.mark.parametrize("file_format", SAMPLES)
def test_other_encodings_are_refused_by_name(cli, file_format):
    text = SAMPLES[file_format]
    encoded = [(text.encode("cp1252", "replace"), "UTF-8"), (codecs.BOM_UTF16_BE + text.encode("utf-16-be"), "UTF-16")]
    encoded += [(text.encode("utf-16"), "UTF-16")]
    encoded += [(text.encode("ascii", "ignore").decode().encode(f"utf-16-{order}"), "UTF-16") for order in ("le", "be")]
    for data, cause in encoded:
        result = cli("import", "--format", file_format, stdin=data)
        assert (result.code, cli.ok("ls")) == (ExitCode.USAGE, b"")
        assert cause in error_line(result.err)


def test_joined_json_lines_files_may_each_have_a_byte_order_mark(cli):
    cli.ok("import", stdin="".join(BOM + line for line in JSON_LINES.splitlines(keepends=True)).encode())
    assert cli.ok("export").decode() == JSON_LINES


@pytest.mark.slow
def test_single_quotes_keep_what_a_shell_keeps():
    values = [
        "${APP} ready",
        "${UNSET}",
        "${A:-b}",
        "$APP",
        r"C:\apps\reports",
        "C:\\apps\\",
        r"\\host\share",
        "a\n# b",
    ]
    text = "APP=x\n" + "".join(f"export V{number}='{value}' # it's\n" for number, value in enumerate(values))
    names = [f"V{number}" for number in range(len(values))]
    script = text + "printf '%s\\0' " + " ".join(f'"${name}"' for name in names)
    assert subprocess.check_output(["sh", "-c", script], text=True, env={}).split("\0")[:-1] == values
    assert [read(text, "env")[name] for name in names] == values


@pytest.mark.parametrize(
    ("written", "value"),
    [
        (r'"one\ntwo\n"', "one\ntwo\n"),
        (r'"a\tb\r\n\tindented"', "a\tb\r\n\tindented"),
        (r'"say \"hi\""', 'say "hi"'),
        (r'"C:\\apps\\reports"', r"C:\apps\reports"),
        (r'"\\\\host\\new"', r"\\host\new"),
        (r'"^\d+\.\w$"', r"^\d+\.\w$"),
        (r"C:\apps\reports", r"C:\apps\reports"),
        (r"'it\'s ${A}'", "it's ${A}"),
        ('"${A} ${LITERAL}"', "1 ${A}"),
    ],
)
def test_unambiguous_env_value_is_read(written, value):
    assert read(f"A=1\nLITERAL='${{A}}'\nOUT={written}\n", "env")["OUT"] == value


@pytest.mark.parametrize(
    "value",
    [
        *(r"C:\apps\reports", r"C:\new", r"d:\temp\new", r"C:\Users\nina", "C:\\apps\\", r".\new"),
        *(r"\\host\share", r"\\nas\new", r"%APPDATA%\npm", r"C:\$Recycle.Bin", r"\\?\C:\new"),
    ],
)
def test_windows_path_in_double_quotes_is_refused_and_single_quotes_keep_it(value):
    with pytest.raises(FormatError, match=r"line 2.*single quotes"):
        read(f'A=1\nOUT="{value}"\n', "env")
    assert read(f"A=1\nOUT='{value}'\n", "env")["OUT"] == value


@pytest.mark.parametrize(
    ("written", "value"),
    [
        (r"id\tname", "id\tname"),
        (r"CORP\nancy", "CORP\nancy"),
        (r"pa\$word", "pa$word"),
        (r"\${A} ${A} \\${A}", "${A} 1 \\1"),
        (r"${UNSET:-\$5}", "$5"),
        (r"\`a\` \"b\" \d", '`a` "b" \\d'),
        (r"C:\\new", r"C:\new"),
        (r"C:\\app.exe \"arg\"", r'C:\app.exe "arg"'),
        (r"C:\Program Files", r"C:\Program Files"),
    ],
)
def test_double_quotes_have_the_usual_escapes(written, value):
    assert read(f'A=1\nOUT="{written}"\n', "env")["OUT"] == value


@pytest.mark.parametrize("character", INVISIBLE, ids=ascii)
@pytest.mark.parametrize(
    ("file_format", "template"),
    [
        *(
            ("yaml", f"db:\n{line}\n")
            for line in ("@host: x", "@@host: x", "  host@: x", "  ho@st: x", "  host:@x", "  @- x")
        ),
        *(("yaml", f"a: 1\n{line}\n") for line in ("@b: 2", "@# note", "b:@2", "  @# note", "b: {@c: 1}", '@"b": 2')),
        ("json", '{\n@"a": 1}'),
        ("toml", "a = 1\n@b = 2"),
    ],
)
def test_invisible_character_is_refused_with_its_line(file_format, template, character):
    with pytest.raises(FormatError, match=rf"line 2.*U\+{ord(character):04X}"):
        read(template.replace("@", character), file_format)


@pytest.mark.parametrize("second", ["B=2", "B='2'", "export B=2", "# note\nB=2", "\nB=2"])
@pytest.mark.parametrize("first", ["A=1\n", "\nA=1", "\nA='1'", "\n# note", "\nA='1' # note"])
def test_joined_env_files_with_byte_order_marks_are_refused(first, second):
    with pytest.raises(FormatError, match=r"line 2.*U\+FEFF"):
        read(BOM + first + BOM + second, "env")


def test_invisible_character_is_kept_where_it_is_meant():
    persian = "\u0645\u06cc\N{ZERO WIDTH NON-JOINER}\u0631\u0648\u062f"
    text = f'{persian}: 1\n"a{NO_BREAK}b": Prix:{NO_BREAK}5{NO_BREAK}€\n'
    assert read(text, "yaml") == {persian: "1", f"a{NO_BREAK}b": f"Prix:{NO_BREAK}5{NO_BREAK}€"}
    assert read(f"{NO_BREAK}A=1{NO_BREAK}2", "env") == {"A": f"1{NO_BREAK}2"}


@pytest.mark.parametrize("written", ["+46701234567", "2024_01_15", "+1.50", "1_0.5", "0042", "000", "01.10", "+0x1F"])
def test_yaml_number_keeps_its_plus_underscores_and_zeros(written):
    text = f"a: {written}\nb: [{written}]\n"
    keys = read(text, "yaml")
    assert keys == {"a": written, "b": f'["{written}"]'}
    assert export(text, {}) == text
    assert read(export("", keys), "yaml") == keys


@pytest.mark.parametrize(
    ("file_format", "text", "cause"),
    [
        ("json", '{\n// note\n"a": 1}', "comment"),
        ("json", '{\n"a": 1 /* note */}', "comment"),
        ("json", '{"a": 1}\n# note', "comment"),
        ("json", '{\n"a": 1,}', "comma"),
        ("json", '{\n"a": [1, ]}', "comma"),
        ("json", "{\n\u201ca\u201d: 1}", "straight"),
        ("jsonl", '\n{"key": "a", "value": "b",}', "comma"),
        ("jsonl", "\n// note", "comment"),
        ("yaml", "a:\n\tb: 1", "tab"),
        ("yaml", "a:\n  \t- 1", "tab"),
        ("yaml", "a: |\n\tb", "tab"),
        ("yaml", "a: 1\n\tb: 1", "tab"),
        ("toml", "\na = {\n  b = 1\n}", "TOML 1.1"),
        ("toml", "\r\na = { b = 1, # note\r\n}", "TOML 1.1"),
        ("toml", "\na = {b = 1,}", "TOML 1.1"),
        ("toml", '\na = "\\e[0m"', "TOML 1.1"),
        ("toml", '\na = "\\x41"', "TOML 1.1"),
        ("toml", "\na = 07:32", "TOML 1.1"),
        ("toml", "\na = 1979-05-27T17:32Z", "TOML 1.1"),
        ("toml", "\na = 1979-05-27 17:32", "TOML 1.1"),
    ],
)
def test_error_names_the_line_and_the_cause(cli, file_format, text, cause):
    result = cli("import", "--format", file_format, stdin=text.encode())
    assert result.code == ExitCode.USAGE
    assert re.search(f"line 2.*{cause}", error_line(result.err))


@pytest.mark.parametrize("text", ["a = \n", "a = {b = 1}\nc\n", "a = 1\na = 2", 'a = "\\q"', "host = db:5432"])
def test_other_mistakes_are_not_blamed_on_toml_1_1(text):
    with pytest.raises(FormatError) as error:
        read(text, "toml")
    assert "1.1" not in str(error.value)
