"""Coordination recipes built from keys, leases and watches: locks, elections, groups, mirrors and updates."""
