"""The entry points of `kv-server` and `kvstore-etcd`, which handle signals before they import the node.

Importing takes most of a node's start-up time. Without a handler during that time, Ctrl-C would print a traceback, and
a node that is PID 1 of a container would ignore SIGTERM.
"""

import os
import signal


def kv_server() -> None:
    """Run `kv-server`."""
    _exit_on_stop_signals()
    from kvstore.cli.server import main  # noqa: PLC0415

    main()


def kvstore_etcd() -> None:
    """Run `kvstore-etcd`."""
    _exit_on_stop_signals()
    from kvstore.cli.etcd import main  # noqa: PLC0415

    main()


def _exit_on_stop_signals() -> None:
    # Exiting without cleanup is safe here, because `serve` replaces these handlers before the node writes anything.
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: os._exit(0))
