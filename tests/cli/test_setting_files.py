"""Runs the files that a node reads through the usual variations, and past their limits."""

import json
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.cli import etcd, server
from kvstore.net.tls.authority import ensure_certificates
from tests.waiting import WAIT_S

TOML = '# Zürich\nheartbeat-ms = 33\ndata-dir = "données"\n'
YAML = "# Zürich\nheartbeat-interval: 33\ndata-dir: données\nsocket-options:\n  reuse-port: true\n"
HARMLESS = {
    "clean": str.encode,
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "byte order mark and CRLF": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "no final line end": lambda text: text.rstrip().encode(),
    "blank lines around": lambda text: f"\n\n{text}\n\n".encode(),
    "trailing spaces": lambda text: text.replace("\n", "  \n").encode(),
    "trailing tabs": lambda text: text.replace("\n", "\t\n").encode(),
}
FLAGS = {server: "--config=file", etcd: "--config-file=file"}
TLS_FLAGS = ["--certs-dir=certs", "--dry-run"]


@pytest.fixture
def error_line(config_or_exit_status, capfd):
    """Provide a function that runs a program, expects it to refuse to start, and returns its only line."""

    def run(program, *arguments: str) -> str:
        assert config_or_exit_status(program.main, *arguments) == 2
        (line,) = capfd.readouterr().err.splitlines()
        return line

    return run


@pytest.mark.parametrize("variation", HARMLESS)
@pytest.mark.parametrize(("program", "text"), [(server, TOML), (etcd, YAML)], ids=["toml", "yaml"])
def test_variation_gives_the_same_settings(config_or_exit_status, program, text, variation):
    Path("file").write_bytes(HARMLESS[variation](text))
    config = config_or_exit_status(program.main, FLAGS[program])
    assert (config.heartbeat_ms, config.data_dir) == (33, Path("données"))


@pytest.mark.parametrize(
    "content",
    [
        YAML.encode("utf-16"),
        YAML.replace(": ", ":\t").encode(),
        json.dumps({"heartbeat-interval": 33, "data-dir": "données"}, indent="\t").encode(),
        "base: &base {heartbeat-interval: 33}\n<<: *base\ndata-dir: données".encode(),
    ],
    ids=["UTF-16", "tab after the colon", "JSON with tabs", "merge key"],
)
def test_file_that_etcd_accepts(config_or_exit_status, content):
    Path("file").write_bytes(content)
    config = config_or_exit_status(etcd.main, FLAGS[etcd])
    assert (config.heartbeat_ms, config.data_dir) == (33, Path("données"))


@pytest.mark.parametrize(
    ("program", "content", "cause"),
    [
        (server, TOML.encode("utf-16"), "UTF-16"),
        (server, TOML.encode("utf-16-le"), "UTF-16"),
        (server, TOML.encode("utf-16-be"), "UTF-16"),
        (server, TOML.encode("latin-1"), "line 1: the text is not UTF-8"),
        (server, b'peers = {\n  1 = "a:1"\n}', "TOML 1.1"),
        (server, b'peers = { 1 = "a:1", }', "TOML 1.1"),
        (server, rb'data-dir = "\x41"', "TOML 1.1"),
        (server, "id = 1\ndata-dir = \u201cdata\u201d".encode(), "line 2 has curly quotes"),
        (server, "id = 1\n\ufeffinsecure = true".encode(), "U+FEFF"),
        (server, b'data-dir = "a"\ndata_dir = "b"', "twice"),
        (etcd, YAML.replace("  ", "\t").encode(), "line 5 is indented with a tab"),
        (etcd, YAML.replace("interval: ", "interval:\u00a0").encode(), "U+00A0"),
        (etcd, YAML.encode("utf-16-le"), "UTF-16"),
        (etcd, YAML.encode("latin-1"), "line 1 is not UTF-8"),
    ],
)
def test_cause_is_named(error_line, program, content, cause):
    Path("file").write_bytes(content)
    assert cause in error_line(program, FLAGS[program])


@pytest.mark.parametrize("variation", HARMLESS)
@pytest.mark.parametrize("name", ["node1.crt", "node1.key", "ca.crt"])
def test_variation_of_a_pem_file_works(config_or_exit_status, tmp_path, name, variation):
    path = ensure_certificates(tmp_path / "certs", nodes=[1]).path / name
    path.write_bytes(HARMLESS[variation](path.read_text()))
    assert config_or_exit_status(server.main, *TLS_FLAGS) == 0


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda text: "".join(f"    {line}" for line in text.splitlines(keepends=True)).encode(), "indented"),
        (lambda text: f"\t{text}".encode(), "indented"),
        (lambda text: text.encode("utf-16"), "UTF-16"),
        (lambda text: text.replace("\n", " ").encode(), ""),
        (lambda text: f'"{text}"'.encode(), ""),
    ],
    ids=["indented", "first line indented", "UTF-16", "on one line", "in quotes"],
)
@pytest.mark.parametrize("name", ["node1.crt", "node1.key", "ca.crt"])
def test_error_blames_the_damaged_pem_file(error_line, tmp_path, name, change, cause):
    path = ensure_certificates(tmp_path / "certs", nodes=[1]).path / name
    path.write_bytes(change(path.read_text()))
    line = error_line(server, *TLS_FLAGS)
    assert [file for file in ("node1.crt", "node1.key", "ca.crt") if file in line] == [name]
    assert cause in line


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems encode paths as UTF-8 in every locale")
def test_path_that_the_locale_cannot_encode_is_refused(tmp_path):
    (tmp_path / "file").write_bytes(TOML.encode())
    environment = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-m", "kvstore.cli.server", FLAGS[server], "--dry-run"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=WAIT_S, check=False)
    assert (result.returncode, b"locale" in result.stderr) == (2, True)


def aliases(template: str) -> str:
    """Return YAML in which each line stands for twice as many values as the line before."""
    return "a0: &a0 {x: y}\n" + "".join(f"a{n + 1}: &a{n + 1} {template.format(f'*a{n}')}\n" for n in range(60))


PAST_LIMIT = {
    **{f"endless {flag}": ("server", f"--{flag}=/dev/zero", "") for flag in ("config", "cert-file", "key-file")},
    **{f"huge {flag}": ("server", f"--{flag}=huge", "") for flag in ("config", "trusted-ca-file", "peer-crl-file")},
    "endless config-file": ("etcd", "--config-file=/dev/zero", ""),
    "TOML arrays": ("server", "--config=file", "id = " + "[" * 100_000),
    "TOML tables": ("server", "--config=file", "id = " + "{a=" * 100 + "1" + "}" * 100),
    "TOML dotted key": ("server", "--config=file", "a." * 100_000 + "a = 1"),
    "TOML number": ("server", "--config=file", "id = 0x" + "f" * 100_000),
    "YAML lists": ("etcd", "--config-file=file", "name: " + "[" * 100_000),
    "YAML aliases": ("etcd", "--config-file=file", aliases("[{0}, {0}]")),
    "YAML merges": ("etcd", "--config-file=file", aliases("{{<<: [{0}, {0}]}}")),
    "YAML cycle": ("etcd", "--config-file=file", "name: &a [*a]"),
    "YAML number": ("etcd", "--config-file=file", "name: " + "1:" * 100_000 + "1"),
}


def cap_memory_and_time() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))
    resource.setrlimit(resource.RLIMIT_CPU, (10, 10))  # most of it is for Python's start on a slow machine


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not enforce a cap on memory")
@pytest.mark.parametrize("case", PAST_LIMIT)
def test_input_past_a_limit_is_refused(tmp_path, case):
    program, argument, text = PAST_LIMIT[case]
    (tmp_path / "file").write_text(text)
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(3 << 30)  # sparse
    ensure_certificates(tmp_path / "certs", nodes=[1])
    command = [sys.executable, "-m", f"kvstore.cli.{program}", argument, *(TLS_FLAGS if program == "server" else ())]
    result = subprocess.run(
        command,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        preexec_fn=cap_memory_and_time,
        check=False,
    )
    (line,) = result.stderr.splitlines()
    assert result.returncode == 2
    assert len(line) < 200
