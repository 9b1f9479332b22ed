"""Gives the tests, and the programs that they start, the same environment on every machine."""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from tests.seeds import SEED_VARIABLE

USER_ENVIRONMENT = dict(os.environ)
"""For the few programs that download packages, and so need the user's proxy, certificates and package index."""

DEAD_PROXY = dict.fromkeys(("http_proxy", "https_proxy", "grpc_proxy", "all_proxy"), "http://127.0.0.1:1")
"""Variables that make a program fail if it sends its local connections through the user's proxy."""

# What Python needs in order to start, and the settings of the test run itself. A list of harmful variables could never
# be complete, since every library reads some of its own.
_KEPT = ("LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH", "PYTHONHASHSEED", "TMPDIR", "CI", SEED_VARIABLE)
_KEPT_PREFIX = "PYTEST_XDIST_"

_TOOLS = Path(__file__).parents[1] / ".tools/bin"


@contextmanager
def standard_environment() -> Iterator[None]:
    """Replace the user's environment variables, home directory, time zone and umask."""
    kept = {name: value for name, value in os.environ.items() if name in _KEPT or name.startswith(_KEPT_PREFIX)}
    with tempfile.TemporaryDirectory(prefix="kv-home-") as home:
        standard = {
            "HOME": home,
            "LANG": "C.UTF-8",
            "TZ": "UTC",
            # Prefer the programs that `make tools` installed to those of the system, which may be too old.
            "PATH": f"{_TOOLS}{os.pathsep}{os.environ['PATH']}",
            # sqlite-utils imports NumPy if it is installed, whose idle threads would spin at every start of a process.
            "OPENBLAS_NUM_THREADS": "1",
        }
        umask = os.umask(0o022)
        try:
            with mock.patch.dict(os.environ, kept | standard, clear=True):
                time.tzset()
                yield
        finally:
            os.umask(umask)
            time.tzset()
