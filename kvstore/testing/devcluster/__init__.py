"""A local cluster of `kv-server` processes, used by `kv-cluster`, end-to-end tests and benchmarks."""
