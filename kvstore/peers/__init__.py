"""What nodes say to each other over gRPC.

`transport` carries the messages, `snapshot` copies the state to a node that lags, and `bootstrap` founds or joins a
cluster.
"""
