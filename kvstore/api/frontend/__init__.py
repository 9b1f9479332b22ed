"""The client port: serves `kvstore.api` over gRPC and JSON, along with health checks and metrics."""

from kvstore.api.frontend.listener import Frontend, ServingState

__all__ = ["Frontend", "ServingState"]
