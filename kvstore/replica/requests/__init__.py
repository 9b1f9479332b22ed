"""How a request reaches the log and gets its answer. Start at `router.py`."""
