"""Mutate every condition of a package, and print the mutants that neither fail a test nor have a recorded reason.

No source file is changed. Results are kept in build/mutants, so the same command resumes, and tries only new tests
against the survivors. Delete that folder to start again.
"""

import argparse
import sys
import tempfile
from math import inf

import pytest
from diskcache import Cache

from tests.mutants.generated.operators import generate
from tests.mutants.generated.packages import PACKAGES, reasons_left
from tests.mutants.generated.runner import Runner
from tests.mutants.mutant import ROOT


def main() -> int:
    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__)
    parser.add_argument("package", choices=PACKAGES)
    parser.add_argument("--seconds", type=float, default=inf, help="limit the time of the tests for each mutant")
    parser.add_argument("--left", action="store_true", help="also test the mutants that have a recorded reason")
    options = parser.parse_args()
    package = PACKAGES[options.package]
    mutants = list(generate(package))
    explained = set(reasons_left(options.package))

    with Cache(ROOT / "build/mutants" / options.package) as results, tempfile.TemporaryDirectory() as temporary:
        runner = Runner(
            package, mutants, results, budget_s=options.seconds, skipped=set() if options.left else explained
        )
        flags = ["-qq", "--assert=plain", f"--basetemp={temporary}/tests", "-p", "no:cacheprovider"]
        flags += ["-m", "not (needs or release or e2e or real_clock)"]
        if status := pytest.main([*flags, *(f"{ROOT}/tests/{path}" for path in package.tests)], plugins=[runner]):
            return status

    left = {mutant.name for mutant in runner.survivors}
    for name in sorted(explained - left):
        print(f"caught or gone, so remove it from left/{options.package}.toml: {name}")
    print(
        f"{options.package}: {len(mutants)} generated, {len(mutants) - len(left)} caught, {len(left)} left, "
        f"{len(left - explained)} of them without a reason"
    )
    return 0 if left == explained else 1


if __name__ == "__main__":
    sys.exit(main())
