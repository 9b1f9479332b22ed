"""A command that `kv-client --endpoints` runs reaches the same cluster, or the cluster that it names itself."""

import os
import subprocess

import pytest
from kvcli.common import ExitCode
from kvclient import Client
from kvclient.shared.contexts import Context, editing_contexts
from kvclient.shared.inheritance import NO_ENDPOINT, endpoint_variables

from tests.client.cli.runner import COMMAND, CliRunner
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

PUT = [*COMMAND, "put", "child", "was here"]


@pytest.fixture
def clusters(monkeypatch, tmp_path):
    """Provide the endpoints of two clusters. The second is the selected context "other"."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with InProcessCluster(nodes=1) as locking, InProcessCluster(nodes=1) as other:
        with editing_contexts() as file:
            file.contexts["other"] = Context("other", other.endpoint(1))
            file.selected = "other"
        with Client(locking.endpoints, timeout=WAIT_S) as client:
            client.put("app/k", "v")
        yield locking.endpoint(1), other.endpoint(1)


def written(clusters):
    def has_key(endpoint):
        with Client(endpoint, timeout=WAIT_S) as client:
            return client.get("child") is not None

    return [has_key(endpoint) for endpoint in clusters]


@pytest.mark.e2e
@pytest.mark.parametrize("command", ["lock x", "elect x me", "group join x me", "exec --prefix app"])
def test_child_reaches_the_same_cluster(monkeypatch, clusters, command):
    # The child stops if it has no endpoints, so that a failure of this test cannot reach the default endpoint.
    child = ["sh", "-c", 'test -n "$KV_ENDPOINTS" && exec "$@"', "sh", *PUT]
    result = CliRunner(monkeypatch).run_process("--endpoints", clusters[0], *command.split(), "--", *child)
    assert (result.code, written(clusters)) == (0, [True, False]), result


@pytest.mark.e2e
def test_child_refuses_to_choose_between_the_option_and_the_variable(monkeypatch, clusters):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=clusters[1])
    result = cli.run_process("--endpoints", clusters[0], "lock", "x", "--", *PUT)
    assert (result.code, written(clusters)) == (ExitCode.USAGE, [False, False])
    assert f"env KV_ENDPOINTS={clusters[1]}" in result.err
    assert cli.run_process("--endpoints", clusters[0], "lock", "x", "--", "true").code == 0


@pytest.mark.e2e
def test_script_does_not_fall_back_to_its_default_endpoint(monkeypatch, clusters):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=clusters[1])
    result = cli.run_process("--endpoints", clusters[0], "lock", "x", "--", "sh", "-c", "echo ${KV_ENDPOINTS:-third}")
    assert result.out.decode().strip() == NO_ENDPOINT


@pytest.mark.e2e
def test_application_under_exec_keeps_its_own_cluster(monkeypatch, clusters):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=clusters[1])
    result = cli.run_process("--endpoints", clusters[0], "exec", "--prefix=app", "--", *PUT)
    assert (result.code, written(clusters)) == (0, [False, True]), result


@pytest.mark.e2e
@pytest.mark.parametrize("has_variable", [False, True])
@pytest.mark.parametrize("choice", ["KV_CONTEXT=other", "KV_ENDPOINTS={}"])
def test_child_can_name_another_cluster(monkeypatch, clusters, has_variable, choice):
    cli = CliRunner(monkeypatch, **({"KV_ENDPOINTS": clusters[1]} if has_variable else {}))
    result = cli.run_process("--endpoints", clusters[0], "lock", "x", "--", "env", choice.format(clusters[1]), *PUT)
    assert (result.code, written(clusters)) == (0, [False, True]), result


@pytest.mark.e2e
def test_child_gets_no_credentials_from_options(clusters, tmp_path):
    (tmp_path / "password").write_text("hunter2")
    options = ["--endpoints", clusters[0], "--user=ada-lovelace", f"--password-file={tmp_path / 'password'}"]
    arguments = [*COMMAND, *options, "exec", "--prefix=app", "--", "env"]
    output = subprocess.check_output(arguments, env=os.environ | {"KV_TIMEOUT": str(WAIT_S)}, text=True)
    assert not [word for word in ("hunter2", "ada-lovelace", "KV_PASSWORD") if word in output]


@pytest.mark.parametrize(
    ("variables", "option", "has_certificates", "expected"),
    [
        ({}, "a:1,1=b:2", False, "a:1,1=b:2"),
        ({}, "a:1,1=b:2,https://c:3", True, "https://a:1,https://b:2,https://c:3"),  # or a password would be exposed
        ({"KV_ENDPOINTS": "a:1,b:2"}, "https://b:2", False, "a:1,b:2"),
        ({"KV_ENDPOINTS": "a:1"}, "b:2", False, NO_ENDPOINT),
        ({"KV_ENDPOINTS": "localhost:1"}, "127.0.0.1:1", False, "localhost:1"),
        ({"KV_ENDPOINTS": "localhost:1"}, "127.0.0.2:1", False, NO_ENDPOINT),
        ({"KV_ENDPOINTS": "not valid"}, "b:2", False, NO_ENDPOINT),
        ({"KV_ENDPOINTS": "a:1", "KV_INHERITED_ENDPOINTS": "a:1"}, "b:2", False, "b:2"),
    ],
)
def test_endpoints_of_the_child(monkeypatch, variables, option, has_certificates, expected):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert (variables | endpoint_variables(option, has_certificates=has_certificates))["KV_ENDPOINTS"] == expected


@pytest.mark.e2e
@pytest.mark.parametrize(("options", "is_passed"), [([], True), (["--user="], False), (["--user=ada:other"], False)])
def test_child_sends_a_password_only_where_its_parent_did(monkeypatch, clusters, options, is_passed):
    cli = CliRunner(monkeypatch, KV_USER="ann", KV_PASSWORD="secret")
    result = cli.run_process("--endpoints", clusters[0], *options, "lock", "x", "--", "printenv", "KV_ENDPOINTS")
    assert (result.code, result.out.decode().strip()) == (0, clusters[0] if is_passed else NO_ENDPOINT)


def test_password_for_tls_stays_protected_while_the_endpoints_are_withheld(monkeypatch):
    monkeypatch.setenv("KV_ENDPOINTS", "https://127.0.0.1:1")
    variables = endpoint_variables("127.0.0.1:2", has_certificates=False)
    monkeypatch.setattr("kvclient.async_client.ClientContext", None)  # nothing may connect
    result = CliRunner(monkeypatch, KV_USER="ann:secret", **variables)("--endpoints=127.0.0.1:2", "get", "k")
    assert (result.code, "without TLS" in result.err) == (ExitCode.USAGE, True)
