"""The session stream that kvclient uses: pipelined requests with exactly-once writes (see `session.proto`).

A *session* is unrelated to etcd's lease-based sessions. It deduplicates writes: the client gives each write a sequence
number, and the state machine keeps the results, so that a retry is not applied again.
"""

from kvstore.api.session.service import SessionService

__all__ = ["SessionService"]
