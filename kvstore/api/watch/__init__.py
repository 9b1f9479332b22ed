"""etcd's Watch API. `service.py` runs the hub on the event loop, and the other modules do no I/O.

- `hub.py` takes in the applied changes, and decides which stream is served next. Start here.
- `feeds.py` matches changes to the watched ranges, and buffers the recent events.
- `history.py` reads older events from the store.
- `stream.py` holds the watches of one call, and builds their responses.
- `responses.py` limits how many responses one step of the hub builds.
"""

from kvstore.api.watch.service import PROGRESS_INTERVAL_S, WatchService

__all__ = ["PROGRESS_INTERVAL_S", "WatchService"]
