"""Cluster membership: how the initial nodes agree on the identity of their cluster."""
