"""Simulated clients that read, write, watch, and hold leases and locks."""
