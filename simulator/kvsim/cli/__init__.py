"""The `kv-sim` command: traced runs, randomized fault injection and partial-connectivity checks."""
