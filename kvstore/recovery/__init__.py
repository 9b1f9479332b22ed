"""Recovery of a node from its data directory.

`replica` opens the acceptor log and the state, and builds a replica from them. `integrity` checks both for
corruption.
"""
