"""Creating clients from a URL or from the environment."""

import pytest
import trustme
from kvclient import AsyncClient, Client
from kvclient.options import parse_environment, parse_url


@pytest.mark.real_clock
async def test_both_clients_connect(server, monkeypatch):
    monkeypatch.setenv("KV_ENDPOINTS", server.endpoint)
    url = f"http://{server.endpoint}/?timeout=30"
    for client, async_client in (
        (Client.from_env(), AsyncClient.from_url(url)),
        (Client.from_url(url), AsyncClient.from_env()),
    ):
        with client:
            revision = client.put("k", "v").revision
        async with async_client:
            assert (await async_client.get("k")).mod_revision == revision


@pytest.mark.parametrize("client_class", [Client, AsyncClient])
def test_client_without_endpoints_has_the_settings_of_the_environment(client_class, monkeypatch, tmp_path):
    def settings(client) -> tuple:
        context = getattr(client, "_inner", client)._context
        return client.endpoints, context.timeout_s, context.uses_tls, context.credentials.user

    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.crt")
    variables = {"ENDPOINTS": "a:1,b:2", "TIMEOUT": "7", "CACERT": str(tmp_path / "ca.crt"), "USER": "ann:secret"}
    for name, value in variables.items():
        monkeypatch.setenv(f"KV_{name}", value)
    assert settings(client_class()) == settings(client_class.from_env()) == (("a:1", "b:2"), 7, True, "ann")
    assert settings(client_class(timeout=1, user="bob", password="other")) == (("a:1", "b:2"), 1, True, "bob")
    assert settings(client_class("c:3")) == (("c:3",), 5, False, None), "the login is not sent to another cluster"


def test_client_reaches_the_same_cluster_as_the_command(cli, monkeypatch, server):
    cli.ok("put", "k", "v")
    monkeypatch.setenv("KV_ENDPOINTS", server.endpoint)
    with Client() as client:
        assert client.get("k").value == b"v"


def test_url_with_everything():
    url = "https://a%20b:p%3F:@/@one,[::1]:7,https://three:9?ca_cert=/ca.crt&exactly_once=false&timeout=2&refresh_members=9"
    assert parse_url(url, overrides={"timeout": 3}) == (
        ["https://one", "https://[::1]:7", "https://three:9"],
        {
            "user": "a b",
            "password": "p?:@/",
            "ca_cert": "/ca.crt",
            "exactly_once": False,
            "timeout": 3,
            "refresh_members": 9,  # seconds between updates of the endpoints from the member list
        },
    )


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("u:secret@host", "http://"),
        ("http://u:secret@host/app", "namespace"),
        ("https://u:secret@one,http://two", "one scheme"),
        ("http://u:secret?x@host", "%3F"),
        ("http://u:secret@host?timeuot=1", "timeuot"),
        ("http://u:secret@host?timeout=soon", "timeout"),
        ("http://u:secret@host?exactly_once=maybe", "true or false"),
        ("http://u:secret@host:99999", "port"),
        ("http://u@host?password_file=/etc/missing", "cannot read /etc/missing"),
    ],
)
def test_invalid_url_is_explained_without_the_password(url, reason):
    with pytest.raises(ValueError, match=reason) as error:
        Client.from_url(url)
    assert "secret" not in str(error.value)


def test_password_precedence(monkeypatch, tmp_path):
    (tmp_path / "password").write_bytes(b" file \r\n")
    # Each case keeps the variables of the earlier ones. A password without a user is ignored.
    for name, value, expected in (
        ("KV_PASSWORD", "variable", None),
        ("KV_USER", "app", "variable"),
        ("KV_PASSWORD_FILE", "", "variable"),
        ("KV_PASSWORD_FILE", str(tmp_path / "password"), " file "),
        ("KV_USER", "app:in:line", "in:line"),  # user:password, split at the first colon
    ):
        monkeypatch.setenv(name, value)
        _endpoints, options = parse_environment(overrides={})
        assert options.get("password") == expected
    _endpoints, options = parse_environment(overrides={"password": "argument"})
    assert options == {"user": "app", "password": "argument"}
