"""Where clients connect: the services of ``kvstore.api`` on one port."""

from kvstore.front.dispatcher import IN_FLIGHT_MAX, MESSAGE_BYTES_MAX, Stopping
from kvstore.front.front import Front

__all__ = ["IN_FLIGHT_MAX", "MESSAGE_BYTES_MAX", "Front", "Stopping"]
