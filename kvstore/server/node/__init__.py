"""A running node: the loop that performs the replica's I/O, and whether the node serves clients. Start with `node`."""
