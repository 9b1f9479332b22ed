"""Coverage-guided fuzzing with atheris: `python -m tests.api.frontend CORPUS_DIR -runs=100000` (libFuzzer options)."""

import inspect

import atheris

from kvstore.api.frontend.grpc_connection import GrpcConnection
from kvstore.api.frontend.unary import CallBatch
from tests.api.frontend.fuzz import SEED_INPUTS, fuzz_frontend
from tests.coverage_guided import fuzz

if __name__ == "__main__":
    # `instrument_imports` would take all of kvstore, which is slow and rewards inputs for reaching other code.
    for member in (*vars(GrpcConnection).values(), *vars(CallBatch).values()):
        if inspect.isfunction(member):
            atheris.instrument_func(member)
    fuzz(fuzz_frontend, [bytes([speed]) + seed for seed in SEED_INPUTS for speed in (0, 255)])
