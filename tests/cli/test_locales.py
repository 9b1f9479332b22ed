"""The programs work in a locale that is not UTF-8, and in a directory whose name is not UTF-8."""

import os
import pty
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path

import pytest
from argon2 import PasswordHasher
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvclient import Client
from kvsim.cli import main as sim

from kvstore.cli import admin, cluster, etcd, server
from tests.cli.test_help import paths_of
from tests.e2e.clusters import environment_without_kv_settings, script_path
from tests.e2e.nodes import unstarted_nodes
from tests.releases import make_fixture
from tests.waiting import WAIT_S

PROGRAMS = {
    "kv-admin": admin.cli,
    "kv-client": kv_client,
    "kv-cluster": cluster.cli,
    "kv-server": server.command,
    "kv-sim": sim.cli,
    "kvstore-etcd": etcd.command,
}
PASSWORD = "pässwörd"
UTF8 = {"LC_ALL": "C.UTF-8", "PYTHONIOENCODING": "utf-8:strict"}  # the streams are strict, as in en_US.UTF-8


@pytest.fixture(scope="module")
def latin1(tmp_path_factory):
    """Compile a Latin-1 locale, and return the environment variables that select it."""
    directory = tmp_path_factory.mktemp("locales")
    subprocess.run(["localedef", "-i", "POSIX", "-f", "ISO-8859-1", directory / "latin1"], check=False)
    variables = {"LOCPATH": str(directory), "LC_ALL": "latin1"}
    probe = [sys.executable, "-c", "import sys; print(sys.getfilesystemencoding())"]
    if subprocess.check_output(probe, env=os.environ | variables) != b"iso8859-1\n":
        pytest.skip("cannot compile a locale; install the package locales")
    return variables


def run(variables, program, *arguments, stdin=b"", status=0):
    command = [script_path(program), *arguments]
    environment = environment_without_kv_settings() | {"KV_TIMEOUT": str(WAIT_S)} | variables
    result = subprocess.run(command, input=stdin, env=environment, capture_output=True, check=False)
    assert (result.returncode, b"Traceback" in result.stderr) == (status, False), result.stderr
    return result


def type_at_prompts(variables, program, *arguments, lines):
    """Run a program in a terminal, type one of `lines` at each prompt, and return the exit status."""
    terminal, device = pty.openpty()
    command = ["setsid", "--ctty", "--wait", script_path(program), *arguments]
    environment = environment_without_kv_settings() | variables
    with subprocess.Popen(command, stdin=device, stdout=device, stderr=device, env=environment) as process:
        os.close(device)
        for line in lines:
            shown = b""
            while not shown.endswith(b": "):
                shown += os.read(terminal, 1024)
            os.write(terminal, line + b"\n")
        status = process.wait(WAIT_S)
    os.close(terminal)
    return status


def test_every_installed_program_is_listed():
    assert set(PROGRAMS) == distribution("paxos-kvstore").entry_points.select(group="console_scripts").names


@pytest.mark.parametrize("program", PROGRAMS)
def test_all_help_is_ascii_so_that_every_locale_can_show_it(program):
    for path in paths_of(PROGRAMS[program]):
        result = CliRunner().invoke(PROGRAMS[program], [*path, "--help"])
        assert result.exit_code == 0
        assert [line for line in result.output.splitlines() if not line.isascii()] == [], path


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize("command", [*(f"{program} --help" for program in PROGRAMS), "kv-sim", "kv-sim --scenario gap"])
def test_output_in_latin1(command):
    assert run({"PYTHONIOENCODING": "latin-1"}, *command.split()).stdout


@pytest.fixture
def secured(endpoint):
    """Enable authentication, and return the variables with which `kv-client` acts as root."""
    with Client(endpoint, timeout=WAIT_S) as client:
        client.auth.add_user("root", "secret")
        client.auth.add_role("root")
        client.auth.grant_role("root", "root")
        client.auth.enable()
    return {"KV_ENDPOINTS": endpoint, "KV_USER": "root:secret"}


@pytest.fixture
def endpoint(kv_cluster):
    return kv_cluster.endpoint(1)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.needs("localedef")
def test_every_way_of_setting_a_password_sets_the_same_password(latin1, secured, endpoint):
    variables, typed = latin1 | secured, PASSWORD.encode("latin-1")

    def check(name):
        with Client(endpoint, user=name, password=PASSWORD, timeout=WAIT_S) as client:
            assert client.auth.user_roles(name) == ()

    run(variables, "kv-client", "user", "add", b"argument:" + typed)
    check("argument")
    assert type_at_prompts(variables, "kv-client", "user", "add", "prompt", lines=[typed, typed]) == 0
    check("prompt")
    for encoding in ("utf-8", "utf-8-sig"):
        for verb in ("add", "passwd"):
            run(variables, "kv-client", "user", verb, encoding, stdin=f"{PASSWORD}\r\nrest".encode(encoding))
            check(encoding)
    assert b"UTF-8" in run(variables, "kv-client", "user", "add", "latin-1", stdin=typed, status=2).stderr
    run(secured | {"PYTHONIOENCODING": "latin-1"}, "kv-client", "user", "add", "stream", stdin=PASSWORD.encode())
    check("stream")


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.needs("localedef")
@pytest.mark.parametrize("password", [PASSWORD, PASSWORD.encode().decode("latin-1")], ids=["plain", "also UTF-8"])
def test_every_way_of_giving_a_password_logs_in(latin1, secured, endpoint, tmp_path, password):
    """The bytes that a Latin-1 terminal sends for the second password are also valid UTF-8, for the first password."""
    with Client(endpoint, user="root", password="secret", timeout=WAIT_S) as client:
        client.auth.add_user("web", password)
    variables, typed = latin1 | secured | {"KV_USER": "web"}, password.encode("latin-1")
    log_in = ("kv-client", "user", "get", "web")
    run(variables, *log_in, "--user", b"web:" + typed)
    run(variables | {"KV_USER": b"web:" + typed}, *log_in)
    run(variables | {"KV_PASSWORD": typed}, *log_in)
    assert type_at_prompts(variables, *log_in, lines=[typed]) == 0
    for content in (password.encode(), password.encode("utf-8-sig")):
        (tmp_path / "file").write_bytes(content + b"\n")
        run(variables, *log_in, "--password-file", tmp_path / "file")
        run(variables | {"KV_PASSWORD_FILE": str(tmp_path / "file")}, *log_in)


@pytest.fixture
def data_dir(tmp_path):
    return make_fixture.unpack(Path(make_fixture.__file__).with_name("1.0.tar.xz"), tmp_path) / "data"


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.needs("localedef")
def test_every_way_of_resetting_the_root_password_sets_the_same_password(latin1, data_dir, tmp_path):
    reset, file = ("kv-admin", "reset-root-password", data_dir), tmp_path / "file"

    def check():
        assert PasswordHasher().verify((data_dir / "reset-root-password").read_text().split()[-1], PASSWORD)
        (data_dir / "reset-root-password").unlink()

    assert type_at_prompts(latin1, *reset, lines=[PASSWORD.encode("latin-1")] * 2) == 0
    check()
    for encoding in ("utf-8", "utf-8-sig"):
        file.write_text(f"{PASSWORD}\n", encoding)
        for path in (file, "-"):
            run(latin1, *reset, "--password-file", path, stdin=file.read_bytes())
            check()


@pytest.mark.e2e
@pytest.mark.long
def test_password_that_is_not_text_is_a_usage_error(secured, data_dir, tmp_path):
    variables, invalid, file = UTF8 | secured, PASSWORD.encode("latin-1"), tmp_path / "file"
    file.write_bytes(invalid)
    commands = [
        ("kv-client", "user", "add", "web"),
        ("kv-client", "user", "add", b"web:" + invalid),
        ("kv-admin", "reset-root-password", data_dir, "--password-file", file),
    ]
    for command in (("kv-client", "user", "list"), ("kv-admin", "doctor")):
        commands += [(*command, "--user", b"web:" + invalid), (*command, "--user", "web", "--password-file", file)]
    for command in commands:
        assert b"UTF-8" in run(variables, *command, stdin=invalid, status=2).stderr
    assert type_at_prompts(variables, "kv-admin", "reset-root-password", data_dir, lines=[invalid]) == 2


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.needs("localedef")
@pytest.mark.parametrize(("locale", "name"), [("utf-8", b"caf\xe9"), ("latin-1", b"caf\xe9"), ("latin-1", b"\xc3\xa9")])
def test_node_and_tools_work_in_a_directory_with_any_name(latin1, tmp_path, locale, name):
    variables = latin1 if locale == "latin-1" else UTF8
    directory = tmp_path / os.fsdecode(name)
    directory.mkdir()
    with unstarted_nodes(directory, count=1) as nodes:
        node = nodes[1]
        node.directory.mkdir()
        node.start("--id", 1, "--peers", f"1={node.peer_address}", "--require-init", **variables)
        node.wait_health_response("has no data")  # the reason contains the directory's name
        (node.directory / "init").touch()
        node.wait_voting()
        node.put_test_key("kept")
        run(variables, "kv-admin", "backup", node.client_address, directory / "backup.db")
        run(variables, "kv-admin", "restore", directory / "backup.db", "--data-dir", directory / "restored")
        node.stop()
        run(variables, "kv-admin", "check", node.directory)
        run(variables, "kv-admin", "force-new-cluster", node.directory, "--accept-data-loss")
        node.restart(**variables).wait_voting()
        assert node.get_test_key() == "kept"
