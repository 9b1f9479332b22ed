"""Runs coverage-guided fuzzers. Each is the `__main__` of a test package, and takes libFuzzer's options."""

import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

INPUT_BYTES_MAX = 4096
# On Linux, a new program starts with its parent's peak memory on record, and libFuzzer would hold the peak of pytest
# against its own limit. A shell in between is a small parent. `exit` keeps the shell from replacing itself.
_SMALL_PARENT = ("sh", "-c", '"$@"; exit $?', "sh")


def fuzz(target: Callable[[bytes], None], seeds: Sequence[bytes]) -> None:
    """Write `seeds` to the corpus directories on the command line, fuzz `target`, and exit."""
    import atheris  # an optional dependency

    for corpus in sys.argv[1:]:
        if not corpus.startswith("-"):
            Path(corpus).mkdir(exist_ok=True)
            for number, seed in enumerate(seeds):
                Path(corpus, f"seed-{number}").write_bytes(seed)
    atheris.Setup(sys.argv, target)
    atheris.Fuzz()


def assert_fuzzer_finds_nothing(package: str, directory: Path, *, seed: int, runs: int) -> None:
    """Run a fuzzer in a subprocess, because atheris instruments the modules and exits when it is done."""
    options = (f"-runs={runs}", f"-seed={seed}", f"-max_len={INPUT_BYTES_MAX}", f"-artifact_prefix={directory}/")
    done = subprocess.run(
        [*_SMALL_PARENT, sys.executable, "-m", package, str(directory / "corpus"), *options],
        cwd=Path(__file__).parents[1],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    assert f"Done {runs} runs" in done.stderr
