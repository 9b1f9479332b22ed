"""A replicated key-value store, small enough to read in ten minutes: Paxos, a SQLite log, a dictionary and gRPC.

Read `store.proto`, `node.py`, `server.py` and `client.py`, in that order. To run it, run `make setup` once in the root
of the repository, and `source .venv/bin/activate` there in each of four terminals. Any two of the three nodes suffice,
and each prints which of them leads:

    python -m examples.minimal_store.server 1
    python -m examples.minimal_store.server 2
    python -m examples.minimal_store.server 3

    python -m examples.minimal_store.client greeting hello
    python -m examples.minimal_store.client greeting

An acknowledged put survives the crash of any or all nodes, and a get sees every put acknowledged before it began. The
members are fixed, and the log only grows. Never restart a node without its directory: it would break its promises.
docs/internals/architecture.md says what the real server adds to this.
"""

ADDRESSES = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
"""Where nodes 1, 2 and 3 listen by default."""

CHANNEL_OPTIONS = (
    ("grpc.enable_http_proxy", 0),  # gRPC would use $http_proxy even for 127.0.0.1
    # By default, gRPC waits up to two minutes before it dials a node again that was down.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 100),
)
