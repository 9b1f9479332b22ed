"""Runs `kv-admin` as `python -m kvstore.cli.admin`."""

from kvstore.cli.admin import main

if __name__ == "__main__":
    main()
