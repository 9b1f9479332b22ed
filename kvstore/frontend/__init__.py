"""The client port: serves `kvstore.api` over gRPC and JSON, along with health checks and metrics."""

from kvstore.frontend.listener import Frontend

__all__ = ["Frontend"]
