"""The `kv-client` command line."""

from kvclient.cli.commands import main

__all__ = ["main"]
