"""The running node. `process` runs a `server`, which assembles the components, and `node` drives the replica."""
