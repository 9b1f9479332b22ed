"""An exhaustive search of the states of a few production `Paxos` objects. Run it with `python -m tests.search`.

`playground.driver` defines the steps, `invariants` what must hold, and `scopes` the bounds. `explorer` tries every
order of the steps, on nodes that `snapshots` copies and compares. `challenges` solves the playground's challenges.
"""
