"""The pipelined session stream, a kvstore extension that batches calls and applies each write exactly once.

A session here is unrelated to leases: it lets servers recognize a retried write by its sequence number.

- `pending`: the state of one call, its encoding in a batch, and its errors.
- `in_flight`: flow control and the tables of outstanding reads and writes.
- `engine`: the protocol state machine, without I/O.
- `pipeline`: the asyncio code that connects the engine to gRPC.
"""
