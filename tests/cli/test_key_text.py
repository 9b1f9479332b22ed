"""Gives a private key's text, or a password, wherever a path belongs. No message may repeat it."""

import base64
import json
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import quote

import click
import pytest
import trustme
from click.testing import CliRunner
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from kvcli.parsing.credentials import CredentialOptions
from kvcli.program import main as kv_client
from kvclient import AsyncClient, Client
from kvcommon.key_text import has_key_text

import kvstore
from kvstore.cli import admin, cluster, etcd, server

AUTHORITY = trustme.CA()
PEM = AUTHORITY.private_key_pem.bytes().decode()
BODY = "".join(PEM.splitlines()[1:-1])
ENCODED = base64.b64encode(PEM.encode()).decode()  # as in a Kubernetes Secret
FORMS = {
    "pem": PEM,
    "escaped": PEM.replace("\n", "\\n"),
    "one line": PEM.replace("\n", " "),
    "with a preamble": f"Bag Attributes\n{PEM}",
    "body": BODY,
    "encoded": ENCODED,
}
PASSWORD = "hunter2/x"
each_form = pytest.mark.parametrize("key", FORMS.values(), ids=FORMS)


@pytest.fixture(autouse=True)
def certificate(monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    AUTHORITY.cert_pem.write_to_path("ca.crt")


def assert_hidden(messages: str) -> None:
    for secret in (BODY, ENCODED):
        assert not [start for start in range(len(secret) - 16) if secret[start : start + 16] in messages], messages
    assert PASSWORD not in messages


def assert_refused(program: click.Command, *arguments: str, **variables: str) -> None:
    result = CliRunner().invoke(program, arguments, env=variables)
    assert isinstance(result.exception, SystemExit)
    assert_hidden(result.output)
    assert [path.name for path in Path().iterdir()] == ["ca.crt"]


def assert_raises(function: Callable[..., object], *arguments: object, **keywords: object) -> None:
    with pytest.raises((ValueError, kvstore.OpenError)) as error:
        function(*arguments, **keywords)
    assert_hidden("".join(traceback.format_exception(error.value)) + repr(error.value))


def commands_of(command: click.Command, *words: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    yield words, command
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from commands_of(subcommand, *words, word)


@pytest.mark.long
@pytest.mark.parametrize("key", [PEM, ENCODED], ids=["pem", "encoded"])
@pytest.mark.parametrize(("program", "prefix"), [(server, "KV"), (etcd, "ETCD")], ids=["kv-server", "kvstore-etcd"])
def test_node(config_or_exit_status, capfd, monkeypatch, *, program, prefix: str, key: str) -> None:
    def refuse(*arguments: str) -> None:
        assert config_or_exit_status(program.main, *arguments) == 2
        assert_hidden(capfd.readouterr().err)

    file = Path("settings")
    file_flag, separator = ("--config", " = ") if program is server else ("--config-file", ": ")
    for option in program.command.params:
        flag = option.opts[0]
        if option.allow_from_autoenv and (not option.hidden or "key" in flag):
            refuse(f"{flag}={key}")
            file.write_text(f"{flag[2:]}{separator}{json.dumps(key)}")
            refuse(file_flag, "settings")
            with monkeypatch.context() as patch:
                patch.setenv(f"{prefix}_{option.name.upper()}", key)
                refuse()
    refuse("--key-file", *key.split())  # a shell splits a variable that is not quoted
    file.write_text(f"key-file{separator}{PEM}")
    refuse(file_flag, "settings")


@pytest.mark.slow
@each_form
def test_tools(key: str) -> None:
    for program in (admin.cli, cluster.cli):
        for words, command in commands_of(program):
            assert_refused(program, *words, "--", key)
            for option in command.params:
                if isinstance(option, click.Option):
                    assert_refused(program, *words, f"{option.opts[0]}={key}")
    assert_refused(admin.cli, "certs", "init", KV_CERTS_DIR=key)
    assert_refused(cluster.cli, "status", KV_CLUSTER_DATA_DIR=key)
    for arguments in (["put", "k", PEM], ["import", "app/", "--", key], ["txn", "--", key]):
        assert_refused(kv_client, "--timeout=0.01", "--endpoints=127.0.0.1:1", *arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "secret"),
    [
        *(
            pytest.param(name, key, id=f"{name}-{form}")
            for name in ("cacert", "cert", "key", "password_file")
            for form, key in FORMS.items()
        ),
        ("key", PASSWORD),
        ("password_file", PASSWORD),
    ],
)
def test_credentials(monkeypatch, name: str, secret: str) -> None:
    variable, flag = f"KV_{name.upper()}", f"--{name.replace('_', '-')}"
    for other, value in {"KV_CERT": "ca.crt", "KV_USER": "ann", "KV_PASSWORD": "x", "KV_ENDPOINTS": "a:1"}.items():
        monkeypatch.setenv(other, value)
    for program, *words in (
        (kv_client, "get", "k"),
        (kv_client, "set", "k", "v"),  # the error suggests a whole command line
        (admin.cli, "doctor"),
        (admin.cli, "backup", "backup.db"),
        (admin.cli, "import-etcd", "backup.db"),
    ):
        assert_refused(program, *words, flag, secret)
        assert_refused(program, *words, f"{flag}={secret}")
        assert_refused(program, *words, flag, *secret.split())
        assert_refused(program, *words, **{variable: secret})

    keyword = "ca_cert" if name == "cacert" else name
    assert_raises(Client.from_url, f"https://ann:x@a:1?cert=ca.crt&{keyword}={quote(secret)}")
    if name != "password_file":
        for value in (secret, Path(secret)):
            assert_raises(AsyncClient, "a:1", **{"cert": "ca.crt", keyword: value})
    monkeypatch.setenv(variable, secret)
    assert_raises(Client.from_env)
    if name in ("key", "password_file"):
        assert_hidden(repr(CredentialOptions(**{name: secret})))


@pytest.mark.slow
def test_every_kind_of_key_is_recognized_but_no_token() -> None:
    curves = (ec.SECP256R1(), ec.SECP384R1(), ec.SECP521R1())
    keys = (
        rsa.generate_private_key(65537, 2048),
        ed25519.Ed25519PrivateKey.generate(),
        *map(ec.generate_private_key, curves),
    )
    for key in keys:
        der = key.private_bytes(
            serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        assert has_key_text(base64.b64encode(der).decode())
    for harmless in (f"root:MA{'x' * 62}", "SELECT key FROM kv WHERE value LIKE '-----BEGIN PRIVATE KEY-----%'"):
        assert not has_key_text(harmless)


def test_password_in_other_places() -> None:
    assert_refused(admin.cli, "reset-root-password", ".", "--password-file", PASSWORD)
    assert_raises(Client, "a:1", user=f"ann:{PASSWORD}")


@pytest.mark.slow
@each_form
def test_embedded_store_does_not_keep_the_key(key: str) -> None:
    for value in (key, key.encode(), Path(key)):
        assert_raises(kvstore.open, "store", cert_file="ca.crt", key_file=value)
    assert not Path("store").exists()


@pytest.mark.parametrize("path", ["client.key", "./key", f"/var/lib/docker/volumes/{'0a' * 32}/key.pem"])
def test_missing_file_is_still_named(path: str) -> None:
    with pytest.raises(ValueError, match="No such file") as error:
        Client("a:1", cert="ca.crt", key=path)
    assert str(Path(path).absolute()) in str(error.value)
