"""Many services that do almost nothing: each holds a lease and a watch. Run `python -m benchmarks.fleet --help`.

`services` is the load, and `trial` takes one cluster with that load through idleness and faults.
"""
