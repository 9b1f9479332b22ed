"""Each mutant that names a test makes that test fail. This is a file of its own so that another worker runs it."""

import subprocess
import sys
from zlib import crc32

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.mutant import ROOT

_PARTS = 8  # an interrupted release check repeats only one


@pytest.mark.release("mutants")
@pytest.mark.parametrize("part", range(_PARTS))
def test_named_tests_catch_their_mutants(part: int) -> None:
    descriptions = [
        mutant.description
        for mutant in MUTANTS
        if mutant.test and crc32(mutant.test.partition("::")[0].encode()) % _PARTS == part
    ]
    command = [sys.executable, "-m", "tests.mutants", "--only", "scripted", *descriptions]
    subprocess.run(command, cwd=ROOT, check=True)
