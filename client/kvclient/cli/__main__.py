"""Entry point for `python -m kvclient.cli`."""

from kvclient.cli import main

main()
