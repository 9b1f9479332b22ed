"""Builds both distributions in a checkout that earlier builds have used, by every route that an installer takes."""

import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.docs.pages import ROOT
from tests.environment import USER_ENVIRONMENT

pytestmark = pytest.mark.slow

PACKAGES = {
    ".": ("kvstore", "client/kvcli", "client/kvclient", "client/kvcommon", "protos/kvproto", "simulator/kvsim"),
    "client": ("client/kvcli", "client/kvclient", "client/kvcommon", "protos/kvproto"),
}
LEFTOVERS = (
    "build/lib/kvclient/removed.py",
    "client/build/lib/kvclient/removed.py",
    "client/kvclient/removed/__pycache__/module.cpython-311.pyc",
    "protos/kvproto/__pycache__/removed.cpython-311.pyc",
)


def uv(*arguments: str | Path) -> None:
    subprocess.run([sys.executable, "-m", "uv", "--quiet", *arguments], env=USER_ENVIRONMENT, check=True)


@pytest.fixture(scope="module")
def checkout(tmp_path_factory) -> Path:
    """Return a directory with what the Dockerfile copies, and with the leftovers."""
    directory = tmp_path_factory.mktemp("checkout")
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, directory)
    for name in ("kvstore", "client", "protos", "simulator"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in LEFTOVERS:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch()
    return directory


@pytest.mark.long
@pytest.mark.parametrize("flags", [["--wheel"], []], ids=["from the checkout", "from the source archive"])
@pytest.mark.parametrize("project", PACKAGES)
def test_wheel_has_exactly_the_sources_and_the_license(checkout, tmp_path, project, flags):
    uv("build", *flags, "--out-dir", tmp_path, checkout / project)
    sources = {
        path.relative_to((checkout / package).parent).as_posix()
        for package in PACKAGES[project]
        for path in (checkout / package).rglob("*")
        if path.is_file() and path.suffix != ".pyc"
    }
    with ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == sources
        (license_file,) = (name for name in wheel.namelist() if name.endswith("/LICENSE"))
        assert wheel.read(license_file) == (ROOT / "LICENSE").read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("project", PACKAGES)
def test_editable_install_imports_from_the_checkout(checkout, tmp_path, project):
    python = tmp_path / "venv/bin/python"
    uv("venv", "--python", sys.executable, tmp_path / "venv")
    uv("pip", "install", "--python", python, "--no-deps", "--editable", checkout / project)
    for package in PACKAGES[project]:
        program = f"import importlib.util; print(importlib.util.find_spec({Path(package).name!r}).origin)"
        origin = subprocess.check_output([python, "-I", "-c", program], text=True).strip()
        assert Path(origin).parent.samefile(checkout / package)
