"""The package's requirements and its lock file. `make test-versions` tests real installations."""

import tomllib
from importlib.resources import files
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def test_runtime_dependencies_have_only_lower_bounds() -> None:
    """An upper bound makes the package uninstallable beside a library that needs, say, grpcio>=1.80 or protobuf 7."""
    for requirement in map(Requirement, PROJECT["dependencies"]):
        assert {specifier.operator for specifier in requirement.specifier} - {"!="} == {">="}, requirement


def test_lock_file_satisfies_the_requirements_and_names_no_index() -> None:
    text = (ROOT / "requirements.lock").read_text()
    assert "://" not in text
    pins = [line.split()[0].split("==") for line in text.splitlines() if not line.startswith("#")]
    extras = PROJECT["optional-dependencies"]
    for requirement in map(Requirement, PROJECT["dependencies"] + extras["dev"] + extras["docs"]):
        versions = [version for name, version in pins if name == canonicalize_name(requirement.name)]
        assert any(requirement.specifier.filter(versions)), f"{requirement} is not locked; run make lock"


def test_web_pages_are_installed():
    """`make test-versions` runs this against the wheel, which includes only the data files that are declared."""
    for path in ("frontend/gateway/ui/index.html", "frontend/gateway/ui/main.js", "sim/diagrams/page.html"):
        assert files("kvstore").joinpath(path).is_file()
