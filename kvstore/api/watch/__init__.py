"""etcd's Watch API: `hub` matches changes to watches without any I/O, and `service` runs it on the event loop."""

from kvstore.api.watch.service import PROGRESS_INTERVAL_S, WatchService

__all__ = ["PROGRESS_INTERVAL_S", "WatchService"]
