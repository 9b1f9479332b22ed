"""Gives the certificates and directories of the tools as empty or misspelled. None may be dropped without a word."""

from contextlib import nullcontext
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from kvcli.parsing.credentials import CredentialOptions
from kvcli.program import main as kv_client
from kvclient import Client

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


@pytest.mark.parametrize(
    ("variable", "endpoint", "user", "is_at_risk"),
    [
        ("KV_CACERT", "a:1", "ann:secret", True),  # the password would be sent without TLS
        ("KV_CERT", "a:1", "ann:secret", True),
        ("KV_CACERT", "https://a:1", "", True),  # all of the machine's CAs would be trusted
        ("KV_CACERT", "http://a:1", "ann:secret", False),
        ("KV_CACERT", "127.0.0.1:1", "ann:secret", False),
        ("KV_CACERT", "a:1", "", False),
    ],
)
def test_empty_certificate_is_refused_if_it_lowers_security(monkeypatch, *, variable, endpoint, user, is_at_risk):
    for name, text in {variable: "", "KV_ENDPOINTS": endpoint, "KV_USER": user, "KV_CERTS_DIR": "certs"}.items():
        monkeypatch.setenv(name, text)
    arguments = {"ca_cert" if variable == "KV_CACERT" else "cert": ""}
    if user:
        arguments |= {"user": "ann", "password": "secret"}
    for connect in (
        Client.from_env,
        lambda: Client(endpoint, **arguments),
        lambda: CredentialOptions(user=user or None).connect(Client, endpoint),
    ):
        with pytest.raises((ValueError, click.UsageError), match=variable) if is_at_risk else nullcontext():
            connect().close()


def test_empty_directory_is_not_the_working_directory(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(admin.cli, ["certs", "init", "--certs-dir="]).exit_code == 2
    assert CliRunner().invoke(cluster.cli, ["status", "--data-dir="]).exit_code == 2
    assert not list(tmp_path.iterdir())
