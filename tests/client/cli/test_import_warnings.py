"""What `kv-client import` says about settings that may not do what their author meant."""

import json
from itertools import product
from pathlib import Path

import pytest
import yaml
from kvcli.common import ExitCode

from tests.client.cli.runner import error_line

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("base", ["{a: 1, b: {c: 2}}", "[a]", "a"])
def test_blank_override_is_refused_with_its_line(cli, base):
    Path("base.yaml").write_text(f"port: 1\nweb:\n  features: {base}\n")
    command = ("import", "--prefix", "app/", "--prune", "--yes", "base.yaml")
    cli.ok(*command)
    before = cli.ok("export")
    blanks = ("", "\n", "  # why\n", "\n    # a: 2\nport: 2\n", " \r\n", " &shared\n", " !!map\n")
    texts = [f"web:\n  features:{blank}" for blank in blanks]
    texts += ["\nweb: {features: }", "\nweb/features:", "other: &shared\nweb: {features: *shared}"]
    texts += ["other: &shared\n  features:\nweb: {<<: *shared}"]
    for text in texts:
        Path("prod.yaml").write_text(text)
        result = cli(*command, "prod.yaml")
        assert "prod.yaml: line 2: 'web/features'" in error_line(result.err), text
        assert (result.code, cli.ok("export")) == (ExitCode.USAGE, before)
    for harmless in ("web: {features: {}}", "web: {feat: }", "web: {features: ''}", "", "# nothing yet\n"):
        Path("prod.yaml").write_text(harmless)
        cli.ok(*command, "prod.yaml")
        assert cli.ok("ls", "app/web/")
    for null in ("null", "~"):
        cli.ok(*command)
        Path("prod.yaml").write_text(f"web:\n  features: {null}\n")
        cli.ok(*command, "prod.yaml")
        assert cli.ok("ls", "app/") == b"app/port\n"


def test_no_in_a_list_is_a_string_as_in_yaml_1_2(cli):
    cli.ok("import", "--format", "yaml", stdin=b"countries: [se, no, {enabled: On}]")
    assert cli.ok("get", "countries") == b'["se", "no", {"enabled": "On"}]\n'


def test_default_is_refused_only_if_its_variable_has_another_value_elsewhere(cli):
    Path("base.env").write_text("DB_PASSWORD=hunter2\n")
    Path("app.env").write_text("\nURL=pg://app:${DB_PASSWORD:-dev}@db\n")
    for value, bases in ("hunter2", []), ("", ["base.env"]):
        cli.environment["DB_PASSWORD"] = value
        result = cli("import", *bases, "app.env")
        assert (result.code, cli.ok("ls")) == (ExitCode.USAGE, b"")
        assert "line 2: 'URL'" in error_line(result.err)
        assert "hunter2" not in result.err
    for value in ("", "dev"):
        cli.environment["DB_PASSWORD"] = value
        cli.ok("import", "app.env")
    assert cli.ok("get", "URL") == b"pg://app:dev@db\n"


def test_advice_on_a_default_also_fits_a_variable_that_refers_to_itself(cli):
    Path("app.env").write_text("LEVEL=${LEVEL:-info}\n")
    cli.environment["LEVEL"] = "debug"
    assert error_line(cli("import", "app.env").err).endswith("replace the ${...} with the value that you want to store")
    Path("app.env").write_text("LEVEL=info\n")
    cli.ok("import", "app.env")
    assert cli.ok("get", "LEVEL") == b"info\n"


@pytest.mark.parametrize(("name", "line"), [("a.yaml", 'v: "%s"'), ("a.json", '{"v": "%s"}'), ("a.toml", 'v = "%s"')])
def test_quoted_version_gives_no_warning(cli, name, line):
    for version in ("1.9", "1.10", "16", "3.0", "1.2.3", "20260101"):
        Path(name).write_text(line % version)
        cli.ok("import", name)


def names_in(tree):
    return {str(name): names_in(value) for name, value in tree.items()} if isinstance(tree, dict) else {}


def test_import_warns_exactly_if_a_new_file_would_have_other_names(cli):
    values = ["x", "80", "'80'", "true", "'true'", "'[]'", "'{}'", "{}", "null", "yes", "0644", "1.10", "1.5", "''"]
    values += ["2026-01-01", "[1, '1', null, {a/b: 1}]", "[{80: x}]", "{a: null}", "{a/b: 1}", "{a: 1, a/b: 1}"]
    settings = [*product(["name"], values), *product(["x.org/tier", "80", "'80'"], ["x", "{a: 1}", "{a: null}"])]
    for number, (name, value) in enumerate(settings):
        text = f"other: 1\n{name}: {value}\n"
        imported = cli("import", "--format", "yaml", "--prefix", str(number), stdin=text.encode())
        exported = cli.ok("export", str(number), "--format", "yaml")
        assert imported.code == 0
        loses_names = names_in(yaml.safe_load(exported)) != names_in(yaml.safe_load(text))
        assert ("line 2" in imported.err) == loses_names, text


def test_losses_take_one_line_without_values_and_only_if_keys_change(cli):
    Path("a.json").write_text(json.dumps({"none": None, "a/b": "4711"} | {f"pin/{n}": "4711" for n in range(50)}))
    Path("b.yaml").write_text("c/d: '4711'")
    warning = error_line(cli("import", "a.json", "b.yaml").err)
    assert all(part in warning for part in ("a.json", "'none'", "'a/b'", "51 more"))
    assert "4711" not in warning
    cli.ok("import", "a.json", "b.yaml")
    cli.ok("import", "--format", "env", stdin=b"PORT=80")
