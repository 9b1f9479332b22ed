"""Communication between nodes, over gRPC.

- `transport` carries the messages.
- `snapshot` copies the state to a node that lags.
- `bootstrap` founds or joins a cluster.
"""
