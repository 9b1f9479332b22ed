"""A small replicated key-value store, built on kvstore's consensus core and acceptor log.

This package adds a dictionary and gRPC to those two parts, and is short enough to read in ten minutes. Read
`store.proto`, `node.py`, `server.py` and `client.py`, in that order.

To run the store, run `make setup` once in the root of the repository, and `source .venv/bin/activate` there in each of
four terminals. The store works as long as any two of its three nodes are running. Each node prints which node leads:

    python -m examples.minimal_store.server 1
    python -m examples.minimal_store.server 2
    python -m examples.minimal_store.server 3

    python -m examples.minimal_store.client greeting hello
    python -m examples.minimal_store.client greeting

An acknowledged put survives the crash of any or all nodes, and a get sees every put that was acknowledged before the
get began. The members are fixed, and the log only grows. Never restart a node without its data directory: the node
would forget its promises and votes, which can lose acknowledged puts. docs/internals/architecture.md says what the real
server adds to this store.
"""

ADDRESSES = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
"""Where nodes 1, 2 and 3 listen by default."""

CHANNEL_OPTIONS = (
    ("grpc.enable_http_proxy", 0),  # otherwise gRPC would use $http_proxy, even for 127.0.0.1
    # Reconnect quickly to a node that was down. By default, gRPC waits up to two minutes between attempts.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
)
