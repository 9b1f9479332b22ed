"""Result files, and the tables and charts of docs/performance.md that are generated from them.

Each benchmark has one JSON file with its raw data and the machine, versions and settings of that run, so one benchmark
can be repeated without affecting the others.
"""

import datetime as dt
import json
import os
import platform
import re
import sqlite3
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from benchmarks import ROOT, BenchmarkError, Json
from benchmarks.harness import Settings, Suite, find_version
from benchmarks.suites import SUITES

RESULTS_DIR: Final = ROOT / "benchmarks" / "results"
PAGE: Final = ROOT / "docs" / "performance.md"
_COLORS: Final = {"kvstore": "#1b6ca8", "etcd": "#e08e0b"}
_BAR_WIDTH: Final = 0.4


def describe_run(settings: Settings, requirements: Iterable[str]) -> Json:
    """Return the metadata that is saved with a benchmark's data."""
    processor = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    try:
        command = ["git", "describe", "--always", "--dirty=+", "--abbrev=12"]
        commit = subprocess.check_output(command, cwd=ROOT, text=True, timeout=30).strip()
    except (OSError, subprocess.SubprocessError):
        commit = "unknown"
    return {
        "measured_at": dt.datetime.now(dt.UTC).isoformat(timespec="seconds"),
        "commit": commit,
        "machine": {
            "processor": processor[1] if processor else "unknown",
            "cores": os.cpu_count(),
            "memory": f"{psutil.virtual_memory().total // 1024} kB",
            "kernel": platform.release(),
        },
        "versions": {
            "python": platform.python_version(),
            "sqlite": sqlite3.sqlite_version,
            **{name: find_version(name) for name in ("grpcio", "protobuf", "uvloop", *requirements)},
        },
        "settings": asdict(settings),
    }


def save_result(name: str, result: Json) -> None:
    """Replace a benchmark's result file."""
    (RESULTS_DIR / f"{name}.json").write_text(json.dumps(result, indent=1) + "\n")


def load_results() -> dict[str, Json]:
    """Return the saved results by benchmark name."""
    return {path.stem: json.loads(path.read_text()) for path in RESULTS_DIR.glob("*.json")}


def update_docs() -> None:
    """Regenerate the page's tables and, if matplotlib is installed, its charts."""
    results = load_results()
    PAGE.write_text(render_page(PAGE.read_text(encoding="utf-8"), results), encoding="utf-8")
    if find_version("matplotlib"):
        draw_charts(results, PAGE.parent / "charts")


def render_page(page: str, results: Mapping[str, Json]) -> str:
    """Return `page` with the text between each suite's markers replaced by the suite's table."""
    for suite in SUITES:
        begin, end = f"<!-- begin generated: {suite.name} -->", f"<!-- end generated: {suite.name} -->"
        if page.count(begin) != 1 or page.count(end) != 1:
            raise BenchmarkError(f"the page must contain exactly one {begin} and one {end}")
        page = f"{page.partition(begin)[0]}{begin}\n\n{format_table(suite, results)}\n\n{end}{page.partition(end)[2]}"
    return page


def format_table(suite: Suite, results: Mapping[str, Json]) -> str:
    """Return a Markdown table of those benchmarks in `suite` that have results."""
    lines = ["| Measurement | Result | Target |", "| --- | --- | --- |"]
    for name, benchmark in suite.benchmarks.items():
        if result := results.get(name):
            baseline = f", etcd {result['versions']['etcd']}" if "etcd" in benchmark.requires else ""
            lines.append(f"| **{name}** ({result['measured_at'][:10]}{baseline}) | | |")
            lines += (
                f"| {row.label} | {row.value} | {row.target}{'' if row.meets_target else ', **missed**'} |"
                for row in benchmark.summarize(result["data"])
            )
    return "\n".join(lines)


def draw_charts(results: Mapping[str, Json], directory: Path) -> None:
    """Write the throughput and failover charts as SVG. The same results produce the same bytes."""
    import matplotlib as mpl  # noqa: PLC0415 - optional dependency
    from matplotlib.figure import Figure  # noqa: PLC0415

    style: Any = {"svg.hashsalt": "kvstore", "font.size": 9, "axes.spines.top": False, "axes.spines.right": False}
    with mpl.rc_context(style):
        for name, draw, width in (("throughput", _draw_throughput, 9.2), ("failover", _draw_failover, 5.2)):
            figure = Figure(figsize=(width, 3.2), layout="constrained")
            labels = {"kvstore": "kvstore", "etcd": f"etcd {results[name]['versions']['etcd']}"}
            draw(figure, results[name]["data"], labels)
            path = directory / f"{name}.svg"
            figure.savefig(path, metadata={"Date": None})
            path.write_bytes(re.sub(rb" +\n", b"\n", path.read_bytes()))


def _draw_throughput(figure: Any, data: Json, labels: Mapping[str, str]) -> None:
    titles = {"put": "Puts per second", "get": "Linearizable gets per second"}
    for axes, (operation, title) in zip(figure.subplots(1, 2), titles.items(), strict=True):
        levels = data[operation]
        for store, offset in (("kvstore", -_BAR_WIDTH / 2), ("etcd", _BAR_WIDTH / 2)):
            rates = [[result["per_second"] for result in rounds[store]] for rounds in levels.values()]
            bars = axes.bar(
                [index + offset for index in range(len(levels))],
                [median(samples) for samples in rates],
                _BAR_WIDTH,
                yerr=[[abs(bound(samples) - median(samples)) for samples in rates] for bound in (min, max)],
                label=labels[store],
                color=_COLORS[store],
            )
            axes.bar_label(bars, fmt="{:,.0f}", fontsize=7, padding=2)
        axes.set(title=f"{title} (log scale)", yscale="log", ymargin=0.15)
        axes.set_xticks(range(len(levels)), [f"{level} in flight" for level in levels])
        axes.legend(frameon=False)


def _draw_failover(figure: Any, data: Json, labels: Mapping[str, str]) -> None:
    axes = figure.subplots()
    for store, kills in data.items():
        axes.ecdf([kill["outage_ms"] for kill in kills], label=labels[store], color=_COLORS[store])
    axes.set(title="Write outage after SIGKILL of the leader", xlabel="Outage (ms)", ylabel="Cumulative share of kills")
    axes.set_xlim(left=0)
    axes.legend(frameon=False)
