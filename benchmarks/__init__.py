"""Benchmarks of kvstore, alone and against other stores. Run `python -m benchmarks --help`.

`suites` defines the benchmarks on top of `harness`. They start servers with `clusters` and send requests with `load`.
`report` saves the raw results and generates the tables and charts. docs/performance.md describes the method.
Linux only.
"""

from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parent.parent

Json = dict[str, Any]


class BenchmarkError(Exception):
    """A benchmark could not be completed."""
