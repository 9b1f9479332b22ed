"""Gives the certificates and directories of the tools as empty or misspelled. None may be dropped without a word."""

from pathlib import Path

import pytest
from click.testing import CliRunner
from kvclient import Client
from kvclient.cli.parsing.credentials import CredentialOptions
from kvclient.cli.program import main as kv_client

from kvstore.cli import admin, cluster


@pytest.mark.parametrize("flag", ["--cacert", "--cert", "--key"])
def test_empty_flag_is_refused_as_by_etcdctl(flag: str) -> None:
    for program, *words in ((kv_client, "--endpoints=127.0.0.1:1", "get", "k"), (admin.cli, "doctor", "127.0.0.1:1")):
        result = CliRunner().invoke(program, [*words, "--timeout=0.1", f"{flag}="])
        assert (result.exit_code, flag in result.output) == (2, True)


@pytest.mark.parametrize("name", ["ca_cert", "cert", "key"])
def test_empty_url_parameter_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match=name):
        Client.from_url(f"https://a:1?{name}=")


@pytest.mark.parametrize(("variable", "value"), [("KV_CACERT", ""), ("KV_CA_CERT", "ca.crt"), ("KV_CACERTS", "ca.crt")])
@pytest.mark.parametrize(
    ("endpoint", "user", "is_at_risk"),
    [
        ("a:1", "ann:secret", True),  # the password is sent without TLS
        ("https://a:1", "", True),  # all of the machine's CAs are trusted
        ("http://a:1", "ann:secret", False),
        ("a:1", "", False),
    ],
)
def test_ca_variable_without_effect_is_reported(monkeypatch, caplog, *, variable, value, endpoint, user, is_at_risk):
    monkeypatch.setattr("ssl.SSLContext.load_default_certs", lambda _context: None)  # slow
    for name, text in {variable: value, "KV_ENDPOINTS": endpoint, "KV_USER": user, "KV_CERTS_DIR": "certs"}.items():
        monkeypatch.setenv(name, text)
    for connect in (Client.from_env, lambda: CredentialOptions(user=user).connect(Client, endpoint)):
        caplog.clear()
        connect().close()
        assert [variable in message for message in caplog.messages] == [True] * is_at_risk


def test_empty_directory_is_not_the_working_directory(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(admin.cli, ["certs", "init", "--certs-dir="]).exit_code == 2
    assert CliRunner().invoke(cluster.cli, ["status", "--data-dir="]).exit_code == 2
    assert not list(tmp_path.iterdir())
