"""Is the simulator worth its trust? Each mutant is a mistake that somebody could make; every one must be caught.

- ``mutant``: a mistake, and how it is planted. ``hunt``: the search for a seed that shows it.
- ``consensus``, ``durability``, ``damage``, ``healing``, ``replication``, ``leases``, ``watches``, ``holders``: the
  mistakes, by what they are about.
- ``python -m tests.mutants --help`` explains how to check them and how to refresh the seeds in ``caught.json``.
"""
