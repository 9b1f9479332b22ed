"""How requests reach a server. Nothing here is public.

A request (`calls`) goes to the `manager`, which batches it on the `session` stream or sends it as a `unary` RPC, with
`failover` among the `endpoints` and `backoff` between attempts. `pool` dials and logs in, and `grpc` speaks the
protocol. A blocking client reaches the manager through the `bridge`.
"""
