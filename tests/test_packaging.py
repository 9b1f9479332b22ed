"""The package's requirements and its lock file. `make test-versions` tests real installations."""

import ast
import re
import sys
import tomllib
from importlib.resources import files
from pathlib import Path

import kvclient
import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parent.parent
FULL, CLIENT = (tomllib.loads((ROOT / name).read_text()) for name in ("pyproject.toml", "client/pyproject.toml"))
PROJECT = FULL["project"]


def test_runtime_dependencies_have_only_lower_bounds() -> None:
    """An upper bound makes the package uninstallable beside a library that needs, say, grpcio>=1.80 or protobuf 7."""
    for requirement in map(Requirement, PROJECT["dependencies"]):
        allowed = {">=", "<"} if requirement.name == "h2" else {">="}  # docs/internals/decisions.md says why
        assert {specifier.operator for specifier in requirement.specifier} - {"!="} == allowed, requirement


def test_lock_file_satisfies_the_requirements_and_names_no_index() -> None:
    text = (ROOT / "requirements.lock").read_text()
    assert "://" not in text
    pins = [line.split()[0].split("==") for line in text.splitlines() if not line.startswith("#")]
    extras = PROJECT["optional-dependencies"]
    for requirement in map(Requirement, PROJECT["dependencies"] + extras["dev"] + extras["docs"]):
        versions = [version for name, version in pins if name == canonicalize_name(requirement.name)]
        assert any(requirement.specifier.filter(versions)), f"{requirement} is not locked; run make lock"


def test_web_pages_are_installed():
    """`make test-versions` runs this against the wheel."""
    for path in ("api/frontend/gateway/ui/index.html", "api/frontend/gateway/ui/main.js"):
        assert files("kvstore").joinpath(path).is_file()


def test_chart_and_changelog_have_the_version() -> None:
    chart = yaml.safe_load((ROOT / "deploy/helm/kvstore/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == PROJECT["version"]

    changelog = (ROOT / "CHANGELOG.md").read_text()
    released = max(map(Version, re.findall(r"^## (\S+) - ", changelog, re.MULTILINE)))
    if re.search(r"^## Unreleased\n+(?!## ).", changelog, re.MULTILINE):
        # pip does not replace an installed release with a wheel or a git URL that has the same version.
        assert Version(PROJECT["version"]) > released
    else:
        assert Version(PROJECT["version"]) == released


def test_client_distribution_agrees_with_the_full_one() -> None:
    client = CLIENT["project"]
    assert kvclient.__version__ == PROJECT["version"]
    assert set(client["dependencies"]) < set(PROJECT["dependencies"])
    assert client["scripts"].items() < PROJECT["scripts"].items()
    assert (client["requires-python"], client["license"]) == (PROJECT["requires-python"], PROJECT["license"])
    assert CLIENT["build-system"] == FULL["build-system"]
    assert CLIENT["tool"]["uv"] == FULL["tool"]["uv"]


@pytest.mark.slow
def test_client_distribution_requires_exactly_what_the_client_imports() -> None:
    modules = set()
    for path in ROOT.glob("client/kvcli*/**/*.py"):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                modules |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                modules |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    assert not [module for module in modules if module.endswith("_pb2_grpc")]  # the stubs import grpcio
    packages = {module.partition(".")[0] for module in modules} - sys.stdlib_module_names
    packages -= {"kvcli", "kvclient", "kvcommon", "kvproto", "typing_extensions"}  # only type checkers import the last
    packages.add("hpack")  # h2 imports it, but accepts versions that are slow on hostile headers
    required = {Requirement(text).name for text in CLIENT["project"]["dependencies"]}
    distributions = {"dotenv": "python-dotenv", "google": "protobuf", "tomli_w": "tomli-w", "yaml": "pyyaml"}
    assert {distributions.get(package, package) for package in packages} == required
