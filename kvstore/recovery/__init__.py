"""Recovery of a node from its data directory.

`databases` opens the acceptor log and the state, and `replica` builds a replica from them. `integrity` checks both
databases for corruption, and `markers` passes a finding on to the next start. `diagnosis` advises the operator if the
node cannot recover by itself, and `versions` refuses data that is too old.
"""
