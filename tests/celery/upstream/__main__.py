"""Runs the integration tests in kombu's and Celery's source packages on three nodes. See `make test-celery`.

    python -m tests.celery.upstream [kombu | celery] [arguments of pytest]

The versions are those installed. All tests must pass, except those that the guide lists.
"""

import os
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from shutil import which

from kvstore.net.ports import free_base_port
from kvstore.testing.devcluster.cluster import LocalCluster

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
BUILD = ROOT / "build/celery-upstream"
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")

# Celery's other modules test particular backends or brokers, or use none.
CELERY_MODULES = "beat canvas group_chains inspect loader security serialization tasks worker"

# Celery's tests also start workers from the command line, so every interpreter registers the transport.
# About a third of them use Redis as a notepad, and skip themselves unless the backend's URL starts with "redis".
SITECUSTOMIZE = """
import kvclient.celery
from celery.app.backends import BACKEND_ALIASES
BACKEND_ALIASES["redis-notepad"] = BACKEND_ALIASES["kvstore"]
"""


def fetch_tests(package: str) -> Path:
    """Return a directory with the package's tests, without its code."""
    name = f"{package}-{version(package)}"
    if not (BUILD / name).exists():
        requirement = f"{package}=={version(package)}"
        subprocess.run([*PIP, "download", "--no-deps", "--no-binary", package, "-d", BUILD, requirement], check=True)
        with tarfile.open(BUILD / f"{name}.tar.gz") as archive:
            members = [member for member in archive if member.name.startswith(f"{name}/t/")]
            archive.extractall(BUILD, members, filter="data")
    return BUILD / name


def prepare_site() -> Path:
    """Return a directory for `PYTHONPATH`, with what only these tests need."""
    site = BUILD / "site"
    if not site.exists():
        subprocess.run([*PIP, "install", "--target", site, "pydantic>=2", "django"], check=True)
        subprocess.run([*PIP, "install", "--target", site, "--no-deps", "pytest-rerunfailures"], check=True)
    (site / "sitecustomize.py").write_text(SITECUSTOMIZE)
    return site


def run_pytest(directory: Path, arguments: list[str], environment: dict[str, str]) -> int:
    path = os.pathsep.join(map(str, (prepare_site(), directory, ROOT)))
    options = ["-c", str(HERE / "pytest.ini"), "--rootdir", str(directory), "-p", f"{__package__}.plugin"]
    command = [sys.executable, "-m", "pytest", *options, *arguments]
    return subprocess.call(command, cwd=directory, env={**os.environ, **environment, "PYTHONPATH": path})


def run_kombu(url: str, arguments: list[str], _scratch: str) -> int:
    cases = ["--confcutdir", str(HERE), str(HERE / "kombu_cases.py")]
    return run_pytest(fetch_tests("kombu"), [*cases, *arguments], {"TEST_BROKER": url})


def run_celery(url: str, arguments: list[str], scratch: str) -> int:
    if which("redis-server") is None:
        sys.exit("Celery's tests need the program redis-server; on Debian and Ubuntu: apt-get install redis-server")
    port = free_base_port(nodes=1)
    environment = {"TEST_BROKER": url, "TEST_BACKEND": f"redis-notepad+{url}", "REDIS_PORT": f"{port:d}"}
    environment["WORKER_LOGLEVEL"] = "INFO"  # some tests read the log
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    modules = [f"t/integration/test_{name}.py" for name in CELERY_MODULES.split()]
    command = ["redis-server", "--bind", "127.0.0.1", "--port", f"{port:d}", "--save", ""]
    with ExitStack() as stack:
        redis = stack.enter_context(subprocess.Popen(command, cwd=scratch, stdout=subprocess.DEVNULL))
        stack.callback(redis.kill)
        return run_pytest(fetch_tests("celery"), ["-p", "celery.contrib.pytest", *modules, *arguments], environment)


def main(arguments: list[str]) -> int:
    suites = {"kombu": run_kombu, "celery": run_celery}
    names = [arguments.pop(0)] if arguments and arguments[0] in suites else list(suites)
    with (
        tempfile.TemporaryDirectory() as scratch,
        LocalCluster(Path(scratch, "cluster"), base_port=free_base_port(nodes=3)) as cluster,
    ):
        cluster.wait_settled()
        url = f"kvstore://{','.join(cluster.endpoints)}"
        return max(suites[name](url, arguments, scratch) for name in names)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
