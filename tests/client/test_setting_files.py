"""Password files, certificates and the contexts file, as other systems write them, and past their limits."""

import codecs
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvclient import Client
from kvclient.shared.contexts import contexts_path, read_contexts
from kvclient.shared.credentials import read_password

from tests.client.connection.test_credentials import tls_options

CONTEXTS = 'selected = "dev"\n\n[contexts.dev]\nendpoints = "db1:2379"\nuser = "zoë"\n'

SAME_TEXT = {
    "byte order mark": lambda content: codecs.BOM_UTF8 + content,
    "CRLF": lambda content: content.replace(b"\n", b"\r\n"),
    "Notepad": lambda content: codecs.BOM_UTF8 + content.replace(b"\n", b"\r\n"),
    "no final newline": lambda content: content.rstrip(b"\n"),
    "blank lines at the end": lambda content: content + b"\n\n",
}
VARIATIONS = pytest.mark.parametrize("vary", SAME_TEXT.values(), ids=SAME_TEXT)


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path: Path) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    contexts_path().parent.mkdir(parents=True)
    return tmp_path


@pytest.fixture
def files(home: Path) -> dict[str, Path]:
    return tls_options(home / "certs")


@VARIATIONS
def test_usual_variations_mean_the_same(home, files, vary) -> None:
    (home / "password").write_bytes(vary(" pässword \n".encode()))
    assert read_password(str(home / "password")) == " pässword "

    contexts_path().write_bytes(vary(CONTEXTS.encode()))
    assert read_contexts().contexts["dev"].settings() == {"endpoints": "db1:2379", "user": "zoë"}

    for path in files.values():
        path.write_bytes(vary(path.read_bytes()))
    Client("db1", **files).close()


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16", "utf-16-le", "utf-16-be"])
def test_other_encodings_are_refused_with_their_cause(home, encoding: str) -> None:
    (home / "password").write_text("pässword\n", encoding)
    with pytest.raises(ValueError, match="UTF-8") as caught:
        read_password(str(home / "password"))
    assert "ssword" not in str(caught.value).replace("password", "")

    contexts_path().write_text(CONTEXTS, encoding)
    with pytest.raises(ValueError, match="line 5" if encoding == "latin-1" else "UTF-16"):
        read_contexts()


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('"db1:2379"', "\u201cdb1:2379\u201d", "line 4 has curly quotes"),
        ("endpoints =", "endpoints\u00a0=", "line 4, .*invisible character"),
        ('"db1:2379"', "db1:2379", "line 4 has a value without quotes"),
        ("endpoints =", "endpoints:", "line 4 has a colon"),
        ('user = "zoë"', r'cacert = "C:\Users\ca.crt"', "line 5 has a backslash"),
        ("\n", "\r", "ends with a carriage return"),
        ('"db1:2379"', '["db1:2379"]', "commas"),
        ("endpoints", "endpoint", "'endpoint' is not a known setting"),
        ("[contexts.", "[context.", "'context'"),
        ("contexts.dev", "contexts.dev.eu", "needs quotes"),
    ],
)
def test_mistake_in_the_contexts_file_is_named(old: str, new: str, cause: str) -> None:
    contexts_path().write_text(CONTEXTS.replace(old, new), "utf-8")
    with pytest.raises(ValueError, match=cause):
        read_contexts()


@pytest.mark.parametrize("name", ["ca_cert", "cert", "key"])
@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda text: textwrap.indent(text, "  ").encode(), "indented"),
        (lambda text: text.encode("utf-16"), "UTF-16"),
        (lambda text: text.replace("\n", "\\n").encode(), "line breaks"),
        (lambda text: text[:80].encode(), "PEM|pem"),
    ],
    ids=["indented", "UTF-16", "one line", "cut off"],
)
def test_damaged_file_is_blamed_and_no_other(files, name: str, damage, cause: str) -> None:
    files[name].write_bytes(damage(files[name].read_text()))
    with pytest.raises(ValueError, match=f": .*({cause})") as caught:
        Client("db1", **files)
    assert str(files[name]) in str(caught.value)
    assert (str(files["key"]) in str(caught.value)) == (name == "key")


def test_tilde_is_expanded_in_every_path(monkeypatch, home, files) -> None:
    (home / "password").write_text("secret\n")
    ca_cert, cert, key = (f"~/{path.relative_to(home)}" for path in files.values())
    Client("db1", ca_cert=ca_cert, cert=cert, key=key).close()
    Client.from_url(f"https://ada@db1?ca_cert={ca_cert}&cert={cert}&key={key}&password_file=~/password").close()
    assert Client("unix://~/kv.sock").endpoints == (f"unix://{home}/kv.sock",)

    options = [f"--cacert={ca_cert}", f"--cert={cert}", f"--key={key}", "--user=ada", "--password-file=~/password"]
    assert CliRunner().invoke(kv_client, ["context", "add", "dev", "--endpoints=db1", *options]).exit_code == 0
    assert read_contexts().contexts["dev"].key == str(files["key"])
    contexts_path().write_text(contexts_path().read_text().replace(str(home), "~"))
    Client(context="dev").close()

    variables = {"CACERT": ca_cert, "CERT": cert, "KEY": key, "USER": "ada", "PASSWORD_FILE": "~/password"}
    for name, value in variables.items():
        monkeypatch.setenv(f"KV_{name}", value)
    Client().close()


def run_with_memory_cap(*arguments: str) -> tuple[int, list[str]]:
    """Run `kv-client get` with 1 GB of memory and 10 s of CPU time. Return its status and its lines of errors."""
    command = ["sh", "-c", 'ulimit -v 1000000 && ulimit -t 10 && exec "$@"', "sh"]
    command += [sys.executable, "-m", "kvcli", *arguments, "get", "key"]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    return result.returncode, result.stderr.splitlines()


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("option", ["--password-file", "--cacert", "--cert", "--key", "--context"])
def test_huge_or_endless_file_is_refused(home, files, option: str) -> None:
    (home / "huge").touch()
    os.truncate(home / "huge", 3 << 30)
    for path in (str(home / "huge"), "/dev/zero"):
        if option == "--context":
            contexts_path().unlink(missing_ok=True)
            contexts_path().symlink_to(path)
            arguments = ["--context=dev"]
        else:
            needed = {"--password-file": ["--user=ada"], "--key": [f"--cert={files['cert']}"]}.get(option, [])
            arguments = ["--endpoints=127.0.0.1:1", *needed, f"{option}={path}"]
        code, (line,) = run_with_memory_cap(*arguments)
        assert (code, " bytes" in line) == (2, True)


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("text", ["a = " + "[" * 400_000, "a." * 400_000 + "a = 1"], ids=["arrays", "keys"])
def test_deeply_nested_contexts_file_is_refused(text: str) -> None:
    contexts_path().write_text(text)
    code, (line,) = run_with_memory_cap("--context=dev")
    assert (code, "nesting" in line.replace(str(contexts_path()), "")) == (2, True)
