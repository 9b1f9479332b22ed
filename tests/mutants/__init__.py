"""Mutation tests: each mutant injects one plausible bug, which a simulation seed or a named test must catch.

They quote the source, so they are kept to consensus, durability, replication, membership, leases and access control.

`mutant.py` patches the code, `seed_search.py` runs the simulator on the patched code, and `catalogue.py` collects the
mutants that the other modules define. `python -m tests.mutants --help` explains how to check the mutants and refresh
`caught.json`, which saves the seeds that caught them.
"""
