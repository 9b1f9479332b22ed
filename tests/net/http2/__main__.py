"""Coverage-guided fuzzing with atheris: `python -m tests.net.http2 CORPUS_DIR -runs=1000000` (libFuzzer options)."""

import atheris

from tests.coverage_guided import fuzz

with atheris.instrument_imports(include=["kvstore.net.http2", "hpack"]):
    from tests.net.http2.fuzz import LARGE_SEED_INPUT, SEED_INPUTS, fuzz_connection

if __name__ == "__main__":
    # The first byte selects the size of the chunks in which the rest is fed.
    fuzz(fuzz_connection, [b"\xff" + seed for seed in (*SEED_INPUTS, LARGE_SEED_INPUT)])
