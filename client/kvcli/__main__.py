"""Entry point for `python -m kvcli`."""

from kvcli import main

main()
