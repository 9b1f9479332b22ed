"""The session stream that kvclient uses: pipelined requests with exactly-once writes (see `session.proto`)."""

from kvstore.api.session.service import SessionService

__all__ = ["SessionService"]
