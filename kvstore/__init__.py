"""A replicated key-value store that uses Multi-Paxos and serves the etcd v3 API."""
