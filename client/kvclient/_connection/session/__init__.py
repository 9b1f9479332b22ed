"""The pipelined session stream, a kvstore extension that batches calls and applies each write exactly once.

- `pending`: the state of one call, its encoding in a batch, and its errors.
- `in_flight`: flow control and the tables of outstanding reads and writes.
- `engine`: the protocol state machine, without I/O.
- `driver`: the asyncio code that connects the engine to gRPC.
"""
