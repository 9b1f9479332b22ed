"""Command-line entry points: `kv-server`, `kv-cluster`, `kv-admin` and `kvstore-etcd`."""
