"""Test support for applications: an in-process cluster, and pytest fixtures that provide it."""
