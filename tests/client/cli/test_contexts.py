"""Named contexts: whatever names the cluster, the settings of two clusters are never mixed."""

import itertools
import json
import os
import shlex
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import click.testing
import pytest
import trustme
from kvcli.common import ExitCode
from kvclient import AsyncClient, Client
from kvclient.shared.contexts import Context, contexts_path, editing_contexts, read_contexts
from kvclient.shared.endpoints import DEFAULT_ENDPOINT, split_urls

from kvstore.cli import admin
from tests.client.cli.runner import COMMAND, TIMEOUTS, CliRunner
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

SETTINGS = ("cacert", "cert", "key", "user", "password_file")
REFUSED = "refused"


@pytest.fixture(autouse=True)
def _own_file(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def cli(monkeypatch):
    return CliRunner(monkeypatch)


def save(name, endpoints, **settings):
    with editing_contexts() as file:
        file.contexts[name] = Context(name, endpoints, **settings)


def select(name):
    with editing_contexts() as file:
        file.selected = name


def settings_of(owner):
    """Return credentials in which every file's name, the user and the password are the name of their `owner`."""
    Path(owner).write_text(owner)
    return dict.fromkeys(SETTINGS, os.path.abspath(owner)) | {"user": owner}


class Connected(BaseException):
    """Carries the owners of the endpoints and of each credential of a client, in place of a connection."""


@pytest.fixture
def outcome(monkeypatch):
    """Return a function that runs a program up to its first client, and returns that client's settings or `REFUSED`."""

    def connect(endpoints, *, credentials, **_options):
        owners = {name: os.path.basename(value) for name, value in credentials.items() if value}
        raise Connected(",".join(split_urls(endpoints)), owners)

    def outcome(program, *words, **variables):
        with monkeypatch.context() as patch:
            patch.setattr("kvclient.async_client.Credentials", dict)
            patch.setattr("kvclient.async_client.ClientContext", connect)
            for name, value in variables.items():
                patch.setenv(name, value)
            try:
                if program == "kv-client":
                    assert CliRunner(monkeypatch)("get", "k", *words).code == ExitCode.USAGE
                elif program == "kv-admin":
                    arguments = ["doctor", *(word for word in words if word != "--endpoints")]
                    assert click.testing.CliRunner().invoke(admin.cli, arguments).exit_code == ExitCode.USAGE
                else:
                    with suppress(ValueError):
                        options = dict(word.removeprefix("--").split("=") for word in words)
                        program(**options)
            except Connected as connected:
                return connected.args
            return REFUSED

    return outcome


def whole(owner):
    return dict.fromkeys(("ca_cert", "cert", "key", "user", "password"), owner)


def expected_source(*, option, has_endpoints, variables, selected):
    """Return whose endpoints apply. This is the table in the guide."""
    if option not in (None, "default"):
        return option if option == "a" and not has_endpoints else REFUSED
    if has_endpoints:
        return "option"
    name = option or variables.get("KV_CONTEXT", "default" if variables.get("KV_ENDPOINTS") else selected)
    if name == "default":
        if variables.get("KV_ENDPOINTS") == "":
            return REFUSED
        return "variable" if variables.get("KV_ENDPOINTS") else None
    is_mixed = any(value for variable, value in variables.items() if variable != "KV_CONTEXT")
    is_blank = "KV_CONTEXT" not in variables and "KV_ENDPOINTS" in variables
    return name if name in ("b", "c") and not is_mixed and not is_blank else REFUSED


@pytest.mark.long
@pytest.mark.parametrize(
    "program",
    ["kv-client", "kv-admin", Client.from_env, AsyncClient.from_env, Client],
    ids=["kv-client", "kv-admin", "from_env", "async-from_env", "Client"],
)
def test_every_combination_reaches_one_cluster_with_its_own_credentials_or_is_refused(outcome, program):
    for name in "abc":
        save(name, f"{name}:1", **settings_of(name))
    exported = {f"KV_{name.upper()}": value for name, value in settings_of("variable").items()}
    is_command = isinstance(program, str)
    for selected in ("default", "c", "removed"):
        select(selected)
        for option, has_endpoints, context, endpoints, credentials in itertools.product(
            (None, "a", "default", "", "unknown"),
            (False, True) if is_command else (False,),
            (None, "b", "default", "", "unknown"),
            (None, "variable:1", ""),
            ({}, exported, {"KV_PASSWORD": "variable"}, {"KV_CACERT": "variable"}),
        ):
            named = {"KV_CONTEXT": context, "KV_ENDPOINTS": endpoints}
            variables = credentials | {name: value for name, value in named.items() if value is not None}
            words = [f"--context={option}"] * (option is not None) + ["--endpoints", "option:1"] * has_endpoints
            source = expected_source(option=option, has_endpoints=has_endpoints, variables=variables, selected=selected)
            if source == REFUSED or (source is None and program == "kv-admin"):
                expected = REFUSED
            elif source in ("a", "b", "c"):
                expected = (f"{source}:1", whole(source))
            else:
                only_ca = {"ca_cert": "variable"} if "KV_CACERT" in credentials else {}
                owners = whole("variable") if credentials is exported else only_ca
                expected = (f"{source}:1" if source else DEFAULT_ENDPOINT, owners)
            assert outcome(program, *words, **variables) == expected, (selected, words, variables)


@pytest.mark.parametrize("program", ["kv-client", "kv-admin"])
def test_options_amend_a_context_but_get_no_secret_of_another_identity(outcome, program):
    save("a", "a:1", **settings_of("a"))
    save("prompts", "a:1", user="a")
    settings_of("mine")

    def owners(*words):
        result = outcome(program, *words, KV_PASSWORD="variable", KV_KEY="variable")
        return result if result == REFUSED else result[1]

    assert owners("--context=a", "--user=a") == whole("a")
    assert owners("--context=a", "--user=mine") == REFUSED
    assert owners("--context=a", "--user=mine:mine") == whole("a") | {"user": "mine", "password": "mine"}
    assert owners("--context=a", "--cert=mine") == {"ca_cert": "a", "cert": "mine", "user": "a", "password": "a"}
    assert owners("--context=prompts") == REFUSED
    assert owners("--context=prompts", "--password-file=mine") == {"user": "a", "password": "mine"}


def test_arguments_amend_a_context_and_own_endpoints_ignore_it(outcome):
    save("a", "a:1", **settings_of("a"))
    select("a")
    assert "password" not in outcome(lambda: Client.from_env(user="mine"))[1]
    assert "key" not in outcome(lambda: Client(cert="mine"))[1]
    assert outcome(lambda: Client(password="mine"))[1] == whole("a") | {"password": "mine"}
    for text in (contexts_path().read_text(), "damaged"):
        contexts_path().write_text(text)
        for create in (lambda: Client("own:1"), lambda: AsyncClient(["own:1"])):
            assert outcome(create, KV_CONTEXT="a") == ("own:1", {})
        assert outcome(lambda: Client.from_url("http://own:1"), KV_CONTEXT="") == ("http://own:1", {})


@pytest.mark.parametrize("client_class", [Client, AsyncClient])
def test_context_argument_can_be_amended_but_not_combined_with_endpoints(outcome, client_class):
    save("a", "a:1", **settings_of("a"))
    owners = whole("a") | {"password": "mine"}
    assert outcome(lambda: client_class(context="a", password="mine"), KV_PASSWORD_FILE="missing") == ("a:1", owners)
    assert outcome(lambda: client_class(context="a"), KV_PASSWORD_FILE="missing") == ("a:1", whole("a"))
    assert outcome(lambda: client_class(context="a"), KV_TIMEOUT="not a number") == REFUSED
    assert outcome(lambda: client_class("own:1", context="a")) == REFUSED
    assert outcome(lambda: client_class.from_url("http://own:1", context="a")) == REFUSED
    assert outcome(lambda: client_class("own:1", context="default")) == ("own:1", {})


@pytest.mark.parametrize("client_class", [Client, AsyncClient])
def test_repr_shows_the_endpoints_and_the_prefix_but_no_password(client_class):
    client = client_class.from_url("http://ada:hunter2@a:1,b:2")
    assert repr(client) == f"<{client_class.__name__} endpoints='a:1,b:2'>"
    assert repr(client.namespace("shop/")).endswith("Namespace endpoints='a:1,b:2' prefix=b'shop/'>")


@pytest.mark.parametrize(
    "text",
    [
        b"[contexts",
        b"\xff",
        b'selcted = "a"',
        b'selected = ""',
        b"selected = 1",
        b"contexts = 1",
        b"contexts.a = 1",
        b'contexts.a = {user = "ada"}',
        b'contexts.a = {endpoints = ""}',
        b'contexts.a = {endpoints = "unix://relative"}',
        b'contexts.a = {endpoints = "ada:hunter2@a:1"}',
        b'contexts.default = {endpoints = "a:1"}',
        *(
            b'contexts.a = {endpoints = "a:1", %s}' % setting
            for setting in (
                b'ca_cert = "/ca.crt"',
                b'cacert = ""',
                b'cacert = "relative"',
                b"cacert = true",
                b'password = "hunter2"',
                b'user = "ada:hunter2"',
                b'user = "ada", password_file = "hunter2"',
            )
        ),
    ],
)
def test_damaged_file_is_refused_and_kept(cli, outcome, text):
    select("default")
    contexts_path().write_bytes(text)
    assert outcome(Client) == REFUSED
    result = cli("get", "k")
    assert (result.code, str(contexts_path()) in result.err, "hunter2" in result.err) == (ExitCode.USAGE, True, False)
    if text != b'selected = ""':  # `context use` mends that
        assert cli("context", "add", "b", "--endpoints=b:1").code == ExitCode.USAGE
    assert contexts_path().read_bytes() == text
    assert outcome(Client, KV_ENDPOINTS="own:1") == ("own:1", {})
    cli.ok("get", "--help")


def test_broken_link_is_not_taken_for_no_contexts(outcome):
    contexts_path().parent.mkdir(parents=True)
    contexts_path().symlink_to("unmounted")
    assert outcome(Client) == REFUSED


def test_add_list_use_and_remove(cli, outcome, monkeypatch, tmp_path):
    def listed():
        return json.loads(cli("context", "list", "-o", "json").out)["contexts"]

    odd_name = 'pass "wörd\\\x7f😀'
    Path(odd_name).write_text("hunter2")
    trustme.CA().cert_pem.write_to_path("ca.crt")
    assert listed() == []
    cli.ok("context", "add", "eu.prod", "--endpoints=a:1", "--cacert=ca.crt", "--user=ada", "--password-file", odd_name)
    with monkeypatch.context() as patch:
        patch.setenv("KV_USER", "other:hunter2")
        cli.ok("--endpoints=unix://kv.sock", "context", "add", "dev")
    assert listed()[1] == {"name": "dev", "in_use": False, "endpoints": f"unix://{tmp_path}/kv.sock"}
    assert "hunter2" not in contexts_path().read_text()
    assert [stat.S_IMODE(path.stat().st_mode) for path in (contexts_path(), contexts_path().parent)] == [0o600, 0o700]

    monkeypatch.chdir("/")
    cli.ok("context", "use", "eu.prod")
    assert [each["in_use"] for each in listed()] == [True, False]
    assert b"eu.prod" in cli.ok("context", "list")
    assert outcome(Client) == ("a:1", {"ca_cert": "ca.crt", "user": "ada", "password": "hunter2"})
    for variable, value in {"KV_ENDPOINTS": "b:1", "KV_CONTEXT": "dev", "KV_USER": "ann"}.items():
        assert variable in CliRunner(monkeypatch, **{variable: value})("context", "use", "eu.prod").err
    for variable, value in {"KV_ENDPOINTS": "b:1", "KV_CONTEXT": "eu.prod"}.items():
        assert CliRunner(monkeypatch, **{variable: value})("context", "use", "dev").code == ExitCode.USAGE
    assert read_contexts().selected == "eu.prod"

    assert "warning" in cli("context", "remove", "eu.prod").err
    assert outcome(Client) == REFUSED
    cli.ok("context", "use", "default")
    assert outcome(Client) == (DEFAULT_ENDPOINT, {})


@pytest.mark.parametrize(
    "command",
    [
        "add a --endpoints b:1",
        "add b",
        "add '' --endpoints b:1",
        "add default --endpoints b:1",
        "add b --endpoints b:1 --context a",
        "add b --endpoints b:1 --user ada:hunter2",
        "add b --endpoints b:1 --user ''",
        "add b --endpoints b:1 --user ada --password-file hunter2",
        "add b --endpoints b:1 --password-file ca.crt",
        "add b --endpoints b:1 --key ca.crt",
        "add b --endpoints http://b:1 --cacert ca.crt",
        "add b --endpoints unix:///\udcff",
        "use ''",
        "use b",
        "remove ''",
        "remove b",
    ],
)
def test_slip_changes_nothing(cli, command):
    save("a", "a:1")
    trustme.CA().cert_pem.write_to_path("ca.crt")
    before = contexts_path().read_bytes()
    cli.environment["KV_ENDPOINTS"] = "variable:1"
    result = cli("context", *shlex.split(command))
    assert (result.code, "hunter2" in result.err) == (ExitCode.USAGE, False)
    assert [path.read_bytes() for path in contexts_path().parent.iterdir()] == [before]


def test_failed_write_keeps_the_file_and_a_link_stays_a_link(cli, monkeypatch):
    save("a", "a:1")
    contexts_path().rename("dotfile")
    contexts_path().symlink_to(Path("dotfile").absolute())
    cli.ok("context", "use", "a")
    assert contexts_path().is_symlink()
    monkeypatch.setattr(os, "fsync", lambda _descriptor: os.close(-1))
    assert cli("context", "remove", "a").code != 0
    assert list(read_contexts().contexts) == ["a"]


def test_overlapping_edits_are_all_kept():
    names = {f"c{number}" for number in range(8)}
    with ThreadPoolExecutor(len(names)) as pool:
        list(pool.map(lambda name: save(name, "a:1"), names))
    assert read_contexts().contexts.keys() == names


def test_http_with_exported_certificates_names_the_variables(cli, monkeypatch):
    trustme.CA().cert_pem.write_to_path("ca.crt")
    monkeypatch.setenv("KV_CACERT", "ca.crt")
    assert "KV_CACERT" in cli("--endpoints=http://a:1", "get", "k").err
    assert "KV_CACERT" not in cli("--endpoints=http://a:1", "--cacert=ca.crt", "get", "k").err
    assert "KV_CACERT" in click.testing.CliRunner().invoke(admin.cli, ["doctor", "http://a:1"]).output
    monkeypatch.setenv("KV_ENDPOINTS", "http://a:1")
    monkeypatch.setenv("KV_USER", "ada:secret")
    with pytest.raises(ValueError, match="unset KV_CACERT KV_USER"):
        Client.from_env()


@pytest.fixture
def cluster():
    """Start a cluster that is the context "prod", while the context "other" is selected."""
    with InProcessCluster(nodes=1) as cluster:
        save("prod", cluster.endpoint(1))
        save("other", "unix:///nowhere")
        select("other")
        yield cluster


@pytest.mark.slow
def test_questions_errors_and_undo_commands_name_the_context(cli, cluster):
    cli.ok("--context=prod", "put", "app/k", "v")
    for command in ("rollback app/k", "import --format json --prefix app --prune new.json"):
        Path("new.json").write_text('{"new": 1}')
        assert "context prod?" in cli("--context=prod", *command.split()).err
        assert f"{cluster.endpoint(1)}?" in cli("--endpoints", cluster.endpoint(1), *command.split()).err
    result = cli("--context=prod", "rollback", "app/k", "--yes")
    cli.ok(*shlex.split(result.out.decode().partition("to undo: kv-client ")[2]), "--yes")
    assert cli.ok("--context=prod", "get", "app/k") == b"v\n"
    assert "context other" in cli("get", "k", "--timeout=0.1").err

    trustme.CA().cert_pem.write_to_path("ca.crt")
    cli.environment["KV_CACERT"] = "ca.crt"
    arguments = ("--endpoints", cluster.endpoint(1), "get", "app/k")
    assert any("KV_CACERT" in cli(*arguments, "--timeout", timeout).err for timeout in TIMEOUTS)


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_backup_names_the_context():
    assert "context prod" in click.testing.CliRunner().invoke(admin.cli, ["backup", "--context=prod", "b.db"]).output


@pytest.mark.slow
def test_password_file_of_a_context_is_read_again(cluster, monkeypatch):
    password_file = Path("password").absolute()
    password_file.write_text("old")
    save("app", cluster.endpoint(1), user="root", password_file=str(password_file))
    monkeypatch.setenv("KV_CONTEXT", "app")
    with Client(cluster.endpoints, timeout=WAIT_S) as client:
        client.auth.add_user("root", "old")
        client.auth.grant_role("root", "root")
        client.auth.enable()
    with Client.from_env(timeout=WAIT_S) as client:
        client.auth.change_password("root", "new")
        password_file.write_text("new")
        assert client.get("k") is None


@pytest.mark.slow
def test_test_cluster_outranks_the_developers_context(cluster, monkeypatch):
    for name, value in ({"KV_CONTEXT": "other"} | cluster.client_environment).items():
        monkeypatch.setenv(name, value)
    with Client() as client:
        assert client.endpoints == (cluster.endpoint(1),)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "source"),
    [
        *itertools.product(["lock x", "exec --prefix app"], ["context", "selection"]),
        *itertools.product(["elect x me", "group join x me", "watch app/k --rev 1", "watch k --coalesce"], ["context"]),
    ],
)
def test_child_reaches_the_same_cluster(cluster, command, source):
    words, variables = {
        "context": (["--context=prod"], {"KV_ENDPOINTS": "unix:///nowhere", "KV_USER": "other:secret"}),
        "selection": ([], {}),
    }[source]
    select("prod" if source == "selection" else "other")
    program = (
        "from kvclient import Client\nfrom kvclient.shared import contexts\n"
        "with contexts.editing_contexts() as file: file.selected = 'other'\n"
        "with Client() as client: client.put('child', 'was here')"
    )
    environment = os.environ | variables | {"KV_TIMEOUT": str(WAIT_S)}
    with Client(cluster.endpoints, timeout=WAIT_S) as client:
        client.put("app/k", "v")
        arguments = [*COMMAND, *words, *command.split(), "--", sys.executable, "-c", program]
        with subprocess.Popen(arguments, env=environment) as process:
            try:
                block_until(lambda: client.get("child") is not None)
            finally:
                process.terminate()


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "variables"),
    [([], {}), (["--context=default"], {"KV_CONTEXT": "other"}), (["--endpoints={}"], {"KV_CONTEXT": "other"})],
)
def test_child_follows_no_context_if_its_parent_used_none(cli, cluster, options, variables):
    program = (
        "import os\n"
        "from kvclient import Client\nfrom kvclient.shared import contexts\n"
        "with contexts.editing_contexts() as file: file.selected = 'other'\n"
        "del os.environ['KV_ENDPOINTS']\n"
        "print(*Client().endpoints)"
    )
    select("default")
    cli.environment = variables | {"KV_ENDPOINTS": cluster.endpoint(1), "KV_TIMEOUT": str(WAIT_S)}
    options = [option.format(cluster.endpoint(1)) for option in options]
    result = cli.run_process(*options, "lock", "x", "--", sys.executable, "-c", program)
    assert (read_contexts().selected, result.out.decode().strip()) == ("other", DEFAULT_ENDPOINT)


@pytest.mark.parametrize("option", ["--user=app:secret", "--cert=app.crt"])
@pytest.mark.parametrize("command", ["lock x", "elect x me", "group join x me", "watch k", "exec --prefix app"])
def test_child_does_not_regain_the_user_of_a_context(cli, command, option):
    save("prod", "unix:///nowhere", user="root")
    result = cli("--context=prod", option, *command.split(), "--", "true")
    assert (result.code, "add a context" in result.err) == (ExitCode.USAGE, True)
