"""Mistakes in the environment that would send a command to the wrong cluster, or a password without TLS."""

import socket
from collections.abc import Iterator

import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvclient import AsyncClient, Client

from kvstore.cli import admin, server
from tests.client.cli.runner import TIMEOUTS

MISSPELLINGS = {
    "KV_ENDPOINTS": "KV_ENDPOINT kv_endpoints KV_END_POINTS KVENDPOINTS KV_ENPOINT KV_ENDPIONTS KV_ENDPOINT_URL",
    "KV_CONTEXT": "KV_CONTEXTS KV_CONTXT KV_CTX",
    "KV_CACERT": "KV_CA_CERT KV_CACERTS KV_CA KV_CA_CRET KV_CA_FILE KV_CACERT_FILE",
    "KV_CERT": "KV_CRET KV_CERTS KV_CLIENT_CERT",
    "KV_KEY": "KV_KYE KV_CLIENT_KEY",
    "KV_USER": "KV_USR KV_USERNAME KV_USER_NAME",
    "KV_PASSWORD": "KV_PASSWD KV_PASS KV_PASWORD",
    "KV_PASSWORD_FILE": "KV_PASSWORDFILE KV_PASSWORD_FILES KV_PASSWORD_FIEL KV_PASSWORD_PATH",
}
UNRELATED = (
    "KV_EVENT KV_EVENT_KEY KV_EVENT_REVISION KV_FENCING_TOKEN KV_LOCK_KEY KV_MEMBER_ID KV_CLUSTER_DATA_DIR KV_PORT "
    "KV_SERVICE_HOST KV_SERVICE_PORT KV_SERVICE_PORT_CLIENT KV_PORT_2379_TCP KV_PORT_2379_TCP_ADDR KV_URL KV_NAME "
    "KV_REST_API_TOKEN KV_KEY_PREFIX KV_KEY_ID KV_USER_ID KV_CACHE KV_PATH KVM_USER KV KV_KEYS KV_USERS KV_CONTENT "
    "KV_ENDPOINTS_QA KV_EU_ENDPOINTS KV_ENDPOINT_1 KV_PASSWORD_RO KV_PASSWORD_FILE_2 KV_USER2 KV_KEY_A KV_CONTEXT1 "
    "KV_ENDPOINTS_2 KV_ENDPOINT1 KV_PASSWORD_FILE_B KV_USER_1 KV_KEY2 KV_TIME_OUT KV_TIMEOUT_MS KV_TIMEOUTS"
)


def run(program, *arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(program, arguments)
    return result.exit_code, result.output


@pytest.fixture(autouse=True)
def config_home(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        sock.setblocking(False)
        yield sock


def address_of(listener: socket.socket) -> str:
    return f"127.0.0.1:{listener.getsockname()[1]}"


def was_contacted(listener: socket.socket) -> bool:
    try:
        listener.accept()[0].close()
    except BlockingIOError:
        return False
    return True


@pytest.mark.parametrize("meant", MISSPELLINGS)
def test_misspelled_variable_is_refused(monkeypatch, listener, meant: str) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", address_of(listener))
    for name in MISSPELLINGS[meant].split():
        with monkeypatch.context() as patch:
            patch.setenv(name, "value")
            for create in (Client, AsyncClient, Client.from_env):
                with pytest.raises(ValueError, match=f"{name} .* {meant};"):
                    create()
            for command in ((kv_client, "del", "key"), (admin.cli, "doctor")):
                code, output = run(*command)
                assert (code, name in output) == (2, True)
    assert not was_contacted(listener)


def test_variables_of_other_programs_are_left_alone(monkeypatch) -> None:
    of_the_server = [f"KV_{parameter.name}".upper() for parameter in server.command.params]
    assert "KV_CERT_FILE" in of_the_server
    for name in (*UNRELATED.split(), *of_the_server):
        monkeypatch.setenv(name, "value")
    Client().close()


def test_misspelled_variable_is_accepted_where_it_changes_nothing(monkeypatch, server) -> None:
    monkeypatch.setenv("KV_ENDPOINT", server.endpoint)
    Client(server.endpoint).close()
    assert run(kv_client, "--endpoints", server.endpoint, "del", "key")[0] == 0
    assert run(kv_client, "context", "add", "dev", "--endpoints", server.endpoint)[0] == 0
    Client(context="dev").close()
    monkeypatch.setenv("KV_ENDPOINTS", server.endpoint)
    Client().close()


@pytest.mark.parametrize(
    ("variables", "options"),
    [
        ({}, ("--user", "ada", "--password-file", "password")),
        ({"KV_USERNAME": "ada"}, ("--user", "ada:secret")),
        ({"KV_USER": "ada:secret"}, ()),
    ],
)
def test_script_may_keep_the_password_in_a_variable_of_its_own(
    monkeypatch, tmp_path, server, variables, options
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "password").write_text("secret\n")
    for name, value in {"KV_ENDPOINTS": server.endpoint, "KV_PASS": "secret", **variables}.items():
        monkeypatch.setenv(name, value)
    assert run(kv_client, *options, "del", "key")[0] == 0


@pytest.mark.parametrize(
    "variables",
    [
        {"KV_ENDPOINTS": ""},
        {"KV_ENDPOINTS": "", "KV_CONTEXT": "default"},
        {"KV_ENDPOINTS": "127.0.0.1:1", "KV_USER": "", "KV_PASSWORD": "secret"},
        {"KV_ENDPOINTS": "127.0.0.1:1", "KV_USER": ":secret"},
    ],
)
def test_empty_variable_is_refused(monkeypatch, variables: dict[str, str]) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=r"is empty|without a user"):
        Client()
    assert run(admin.cli, "doctor")[0] == 2
    assert run(kv_client, "get", "key")[0] == 2


@pytest.mark.parametrize(
    ("variables", "options"),
    [
        ({"KV_USER": "ada", "KV_PASSWORD": "secret"}, ()),
        ({"KV_USER": "ada:secret"}, ()),
        ({"KV_USER": "ada", "KV_PASSWORD_FILE": "password"}, ()),
        ({"KV_PASSWORD": "secret"}, ("--user", "ada")),
    ],
)
def test_password_of_a_tls_cluster_is_not_sent_without_tls(monkeypatch, tmp_path, listener, variables, options) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "password").write_text("secret\n")
    for name, value in {"KV_ENDPOINTS": "https://prod.invalid", **variables}.items():
        monkeypatch.setenv(name, value)
    for endpoint in (address_of(listener), f"http://{address_of(listener)}"):
        for command in ((kv_client, "--endpoints", endpoint, "get", "key"), (admin.cli, "doctor", endpoint)):
            code, output = run(*command, *options, "--timeout=0.1")
            assert (code, "without TLS" in output) == (2, True)
    assert not was_contacted(listener)

    def connects_with_own_login(timeout: str) -> bool:
        own_login = ("--user", "bob", "--password-file", "password")
        arguments = ("--endpoints", address_of(listener), f"--timeout={timeout}", *own_login, "get", "key")
        assert run(kv_client, *arguments)[0] == 3
        return was_contacted(listener)

    assert any(map(connects_with_own_login, TIMEOUTS))


def test_argument_cannot_turn_off_tls_for_the_password_in_the_environment(monkeypatch) -> None:
    for name, value in {"KV_ENDPOINTS": "prod.invalid", "KV_CACERT": "ca.crt", "KV_USER": "ada:secret"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match="without TLS"):
        Client.from_env(ca_cert=None)
