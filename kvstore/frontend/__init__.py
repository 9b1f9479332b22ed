"""The client port: serves `kvstore.api` over gRPC and JSON, along with health checks and metrics."""

from kvstore.frontend.admission import IN_FLIGHT_MAX, MESSAGE_BYTES_MAX, Stopping
from kvstore.frontend.listener import Frontend

__all__ = ["IN_FLIGHT_MAX", "MESSAGE_BYTES_MAX", "Frontend", "Stopping"]
