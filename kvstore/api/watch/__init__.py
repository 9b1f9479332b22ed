"""Watches: a hub that matches what was applied with what clients want to see, and the service on top of it."""

from kvstore.api.watch.service import PROGRESS_INTERVAL_S, WatchService

__all__ = ["PROGRESS_INTERVAL_S", "WatchService"]
