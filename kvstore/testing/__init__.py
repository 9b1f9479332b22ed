"""Test support for applications: a cluster of real nodes, and pytest fixtures that provide it."""
