"""How requests reach a server. Nothing here is public.

A request passes through these modules:

- `calls` builds the request, and later parses its response.
- `bridge` carries the request to the event loop's thread, if the client is a blocking client.
- `manager` chooses how to send the request: in a batch on the session stream (`session`), or as an RPC of its own
  (`unary`).
- `pool` connects to a server and logs in, and `grpc` implements the wire protocol.
- After a failure, `retry` classifies the error, and `failover` picks the next endpoint and the pause.
"""
