"""Coverage-guided fuzzing with atheris: `python -m tests.net.http2 CORPUS_DIR -runs=1000000` (libFuzzer options)."""

import sys
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["kvstore.net.http2", "hpack"]):
    from tests.net.http2.fuzz import SEED_INPUTS, fuzz_connection


def main() -> None:
    for corpus in sys.argv[1:]:
        if not corpus.startswith("-"):
            Path(corpus).mkdir(exist_ok=True)
            for number, seed in enumerate(SEED_INPUTS):
                # The first byte selects the size of the chunks in which the rest is fed.
                Path(corpus, f"seed-{number}").write_bytes(b"\xff" + seed)
    atheris.Setup(sys.argv, fuzz_connection)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
