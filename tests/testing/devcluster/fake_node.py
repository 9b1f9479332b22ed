"""A fast stand-in for kv-server that listens, logs that it is ready, and exits on SIGTERM.

The flags `--fail`, `--ignore-sigterm` and `--never-ready` make it misbehave.
"""

import os
import signal
import socket
import sys


def main() -> None:
    arguments = sys.argv[1:]
    own_id = arguments[arguments.index("--id") + 1]
    peers = dict(peer.split("=") for peer in arguments[arguments.index("--peers") + 1].split(","))
    host, peer_port = peers[own_id].split(":")
    client_port = int(peer_port) - 1  # as with etcd's 2379 and 2380
    if "--fail" in arguments:
        print("injected failure", file=sys.stderr)
        sys.exit(2)
    signal.signal(signal.SIGTERM, signal.SIG_IGN if "--ignore-sigterm" in arguments else lambda *_: os._exit(0))
    with socket.create_server((host, client_port)):
        if "--never-ready" not in arguments:
            print(f"node {own_id}: accepting client requests on {host}:{client_port}", file=sys.stderr)
        print("KV_FAKE is", os.environ.get("KV_FAKE"), file=sys.stderr)  # shows tests that the environment arrived
        while True:
            signal.pause()


if __name__ == "__main__":
    main()
