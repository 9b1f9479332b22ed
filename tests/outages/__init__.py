"""A seeded search for outages of whole servers and real clients. See "Outage search" in docs/internals/testing.md.

`run` has the course of one seed, `faults` and `maintenance` what it picks from, `workload` the clients, and `checks`
the bounds and the history. `control` is a second search, which compares handovers with doing nothing.
"""
