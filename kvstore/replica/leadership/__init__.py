"""Who leads. Each node publishes its health (`health.py`), and a leader gives way to a fitter voter (`handover.py`)."""
