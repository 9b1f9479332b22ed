"""Where clients connect: the services of ``kvstore.api`` on one port."""

from kvstore.frontend.admission import IN_FLIGHT_MAX, MESSAGE_BYTES_MAX, Stopping
from kvstore.frontend.listener import Frontend

__all__ = ["IN_FLIGHT_MAX", "MESSAGE_BYTES_MAX", "Frontend", "Stopping"]
