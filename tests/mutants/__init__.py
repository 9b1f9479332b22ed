"""Mutation tests: each mutant injects one plausible bug, which a simulation seed or a named test must catch.

`mutant` patches the code, `seed_search` runs the simulator against it, and `catalogue` collects the mutants that the
other modules define. `python -m tests.mutants --help` explains how to check them and refresh `caught.json`, which
saves the seeds that caught them.
"""
