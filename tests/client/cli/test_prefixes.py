"""Which keys a prefix selects in a delete, a grant and an import, against kvstore and etcd."""

import re
import shlex

import pytest
from kvcli.common import ExitCode
from kvclient import Client

from tests.client.cli.runner import CliRunner, error_line
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow


@pytest.fixture
def cli(monkeypatch, endpoint):
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


@pytest.fixture
def client(endpoint):
    with Client(endpoint, timeout=WAIT_S) as client:
        yield client


@pytest.fixture(params=["del", "txn"])
def delete(request, cli):
    """Return a function that deletes a prefix, with `del` or in a transaction."""
    if request.param == "del":
        return lambda prefix: cli("del", "--prefix", prefix)
    return lambda prefix: cli("txn", stdin=f"version(k) = 0\n\ndel --prefix {shlex.quote(prefix)}".encode())


def keys(client):
    return {kv.key.decode() for kv in client.scan("")}


def suggested_prefixes(result):
    return [shlex.split(text)[-1] for text in re.findall("`(--prefix .*?)`", result.err)]


def test_delete_of_a_folder_and_its_neighbor_is_refused(client, delete):
    for neighbor in ("shop", "shop-admin/k", "shop0", "shopping"):
        client.put_many({"shop/k": "v", neighbor: "v"})
        refused = delete("shop")
        assert (refused.code, refused.out, keys(client)) == (ExitCode.FAILED, b"", {"shop/k", neighbor})

        folder, everything = suggested_prefixes(refused)
        assert (delete(folder).code, keys(client)) == (0, {neighbor})
        client.put("shop/k", "v")
        assert (delete(everything).code, keys(client)) == (0, set())


def test_delete_of_keys_on_one_side_needs_no_slash(client, delete):
    for names in (["shop/a", "shop/b"], ["shop", "shop1"], []):
        client.put_many(dict.fromkeys([*names, "shoq"], "v"))
        result = delete("shop")
        assert (result.code, int(result.out.split()[-1]), keys(client)) == (0, len(names), {"shoq"})


@pytest.mark.parametrize(("present", "late"), [("shop/k", "shop-admin/k"), ("shop/k", "shop2"), ("shop2", "shop/k")])
def test_key_that_appears_just_before_the_delete_is_noticed(client, delete, monkeypatch, present, late):
    client.put(present, "v")
    client_class = type(client._inner)
    run = client_class._run

    async def interfere_and_run(inner, call, timeout):
        if not call.is_read:
            client.put(late, "v")
        return await run(inner, call, timeout)

    monkeypatch.setattr(client_class, "_run", interfere_and_run)
    assert (delete("shop").code, keys(client)) == (ExitCode.FAILED, {present, late})


def test_star_after_a_separator_deletes_nothing(client, delete):
    client.put_many({"certs/*.example.com": "v", "certs/www": "v"})
    refused = delete("certs/*")
    assert (refused.code, len(keys(client))) == (ExitCode.USAGE, 2)
    _, literal = suggested_prefixes(refused)
    assert (delete(literal).code, keys(client)) == (0, {"certs/www"})


def test_star_that_is_part_of_a_key_deletes_nothing(client, delete):
    client.put_many({"rules/GET *": "v", "rules/GET /admin": "v"})
    refused = delete("rules/GET *")
    assert (refused.code, len(keys(client))) == (ExitCode.FAILED, 2)
    (literal,) = suggested_prefixes(refused)
    assert (delete(literal).code, keys(client)) == (0, {"rules/GET /admin"})
    assert (delete("rules/GET *").code, keys(client)) == (0, set())


def test_transaction_that_its_guards_make_too_large_says_how_to_avoid_them(cli, client):
    client.put_many({f"t{number:02}/a": "v" for number in range(50)})
    lines = [f"del --prefix t{number:02}" for number in range(50)]
    assert "--prefix t00/" in cli("txn", stdin="\n".join(["", *lines]).encode()).err
    assert (cli("txn", stdin="\n".join(["", *(f"{line}/" for line in lines)]).encode()).code, keys(client)) == (
        0,
        set(),
    )


def test_get_shows_what_a_delete_with_a_star_removes(cli, client):
    client.put_many({"shop/k": "v", "shop2": "v"})
    assert cli.ok("get", "--keys-only", "--prefix", "shop*") == b"shop/k\nshop2\n"


def test_user_who_cannot_read_is_told_how_to_delete(cli, client):
    client.put("shop/k", "v")
    for name in ("root", "ada"):
        client.auth.add_user(name, "secret")
        client.auth.add_role(name)
        client.auth.grant_role(name, name)
    client.auth.grant_permission("ada", "write", "shop", prefix=True)
    client.auth.enable()
    cli.environment |= {"KV_USER": "ada", "KV_PASSWORD": "secret"}
    folder, _ = suggested_prefixes(cli("del", "--prefix", "shop"))
    assert cli.ok("del", "--prefix", folder) == b"1\n"


def test_folder_without_the_prefix_option_is_no_success(cli, client):
    client.put("shop/k", "v")
    for line in ("del shop/", "del shop*", "diff shop/ --since 1", "diff shop --since 1"):
        assert cli(*line.split()).code == ExitCode.NEGATIVE_RESULT, line


def test_delete_of_a_key_that_only_looks_like_a_folder_can_be_repeated(cli, client):
    for key in ("seen/https://example.com/", "rules/GET *"):
        client.put(key, "v")
        assert [cli.ok("del", key), cli.ok("del", key)] == [b"1\n", b"0\n"]


def test_grant_needs_a_slash_or_a_star(cli, client):
    client.auth.add_role("r")
    refused = cli("role", "grant-permission", "r", "read", "--prefix", "shop")
    assert (refused.code, client.auth.role_permissions("r")) == (ExitCode.USAGE, ())
    for spelling, prefix in zip(suggested_prefixes(refused), [b"shop/", b"shop"], strict=True):
        cli.ok("role", "grant-permission", "r", "read", "--prefix", spelling)
        assert [each.key for each in client.auth.role_permissions("r")] == [prefix]
        cli.ok("role", "revoke-permission", "r", "--prefix", spelling)
    assert client.auth.role_permissions("r") == ()


def test_every_existing_grant_can_be_revoked(cli, client):
    client.auth.add_role("r")
    for prefix in ("shop", "shop*", "shop/*", "shop**", "*", "shop\r"):
        client.auth.grant_permission("r", "read", prefix, prefix=True)
        cli.ok("role", "revoke-permission", "r", "--prefix", prefix)
    for prefix in ("shop", "shop*"):
        client.auth.grant_permission("r", "read", prefix, prefix=True)
    for spelling in suggested_prefixes(cli("role", "revoke-permission", "r", "--prefix", "shop*")):
        cli.ok("role", "revoke-permission", "r", "--prefix", spelling)
    assert client.auth.role_permissions("r") == ()


@pytest.mark.parametrize("name", ["सेवा", "cafe\u0301", "c++", "c#", "shop (old)", "\U0001f6d2"])
def test_any_name_is_a_folder(cli, client, name):
    client.put_many({f"{name}/host": "old", f"{name}एं/db": "theirs"})
    cli.ok("import", "--format=json", "--prefix", name, "--prune", "--yes", stdin=b'{"host": "new"}')
    assert {kv.key.decode(): kv.value for kv in client.scan("")} == {f"{name}/host": b"new", f"{name}एं/db": b"theirs"}
    assert cli("del", "--prefix", name).code == ExitCode.FAILED


def test_prefix_that_ends_in_a_separator_is_unchanged(cli, client):
    for separator in "/:.-_|\\":
        cli.ok("import", "--format=json", "--prefix", f"app{separator}", "--yes", stdin=b'{"k": "v"}')
        assert client.get(f"app{separator}k")


def test_carriage_return_from_a_script_is_refused(cli, client):
    revision = client.put("shop/k", "v").revision
    for line in (
        "import --format=json --prune --yes --prefix shop@",
        "export shop@",
        "exec --prefix shop@ -- true",
        "put shop@/k v",
        "put k v@",
        "cas shop/k v new@",
        "cas --absent k@ v",
        "incr k@",
        "get shop/k@",
        "get --prefix shop/@",
        "del shop/k@",
        "del --prefix shop/@",
        "ls shop@",
        "locks shop@",
        "watch shop/k@",
        "history --prefix shop@",
        "diff --since 1 shop/k@",
        "rollback --yes --prefix shop@",
        "rollback --yes --to 1 shop/k@",
        "lock job@ -- true",
        "elect job me@ -- true",
        "user add --no-password ada@",
        "user add ada:secret@",
        "role add r@",
        "role grant-permission r read --prefix shop/@",
    ):
        result = cli(*line.replace("@", "\r").split(" "), stdin=b'{"host": 1}')
        assert (result.code, "\\r" in error_line(result.err)) == (ExitCode.USAGE, True), line
    assert cli("txn", stdin=b'\nput "shop\r/k" v').code == ExitCode.USAGE
    assert client.get("", prefix=True).revision == revision
    cli.ok("put", "text", "one\r\ntwo\r")  # which is what "$(cat FILE)" makes of a file from Windows


def test_existing_key_with_a_carriage_return_can_be_deleted_and_restored(cli, client):
    client.put("shop\r/host", "v")
    for selection in (["shop\r/host"], ["--prefix", "shop\r"]):
        assert cli.ok("get", *selection).endswith(b"v\n")
        assert cli.ok("ls", "shop\r") == b"shop\\r/host\n"
        assert (cli("del", *selection).code, keys(client)) == (0, set())
        cli.ok("history", *selection)
        cli.ok("rollback", "--yes", *selection)
        assert keys(client) == {"shop\r/host"}
