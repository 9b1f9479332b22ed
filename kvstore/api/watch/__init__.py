"""etcd's Watch API. `hub.py` matches changes to watches without I/O; `service.py` runs the hub on the event loop."""

from kvstore.api.watch.service import PROGRESS_INTERVAL_S, WatchService

__all__ = ["PROGRESS_INTERVAL_S", "WatchService"]
