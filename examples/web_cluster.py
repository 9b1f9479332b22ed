"""A web application whose three copies form a cluster, and share the orders of a shop and the number of orders.

    python examples/web_cluster.py --id 1    # and --id 2 and --id 3, each in its own terminal
    curl -X POST localhost:8001/orders/17    # {"new": true}; copy N serves on port 8000 + N
    curl localhost:8002                      # {"orders": 1}

Kill any copy at any time, and start it again. No accepted order is lost, and each is counted exactly once.

When kvstore's client retries a write, the store applies it only once. But a customer who gets no answer sends the order
again, perhaps to another copy, and that is a new write. So one transaction records the order's name, and counts the
order only if that name is new.
"""

import argparse
import json
from contextlib import suppress
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server
from wsgiref.types import StartResponse, WSGIEnvironment

from kvclient import TEXT, Client, Compare, Increment, KvError, Put

import kvstore

# One key per order. A real shop would delete the keys of orders that are too old to be sent again.
ACCEPTED = "accepted/"


class Shop:
    """A WSGI application that takes orders."""

    def __init__(self, kv: Client[str]) -> None:
        self.kv = kv

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        body: dict[str, object]
        try:
            match environ["REQUEST_METHOD"], environ["PATH_INFO"].split("/")[1:]:
                case "POST", ["orders", order] if order:
                    status = "200 OK"
                    body = {"new": self.accept(order)}
                case "GET", [""]:
                    status = "200 OK"
                    body = {"orders": self.count()}
                case _:
                    status = "404 Not Found"
                    body = {"error": "use POST /orders/NAME or GET /"}
        except KvError as error:  # including UnknownOutcome
            status = "503 Service Unavailable"
            body = {"error": f"{error}; send the request again"}
        start_response(status, [("Content-Type", "application/json")])
        return [json.dumps(body).encode() + b"\n"]

    def accept(self, order: str) -> bool:
        """Record an order, and return whether it is new."""
        txn = self.kv.txn().when(Compare.absent(ACCEPTED + order))
        return txn.then(Put(ACCEPTED + order, ""), Increment("orders")).commit().succeeded

    def count(self) -> int:
        """Return the number of orders."""
        return int(counter.value) if (counter := self.kv.get("orders")) else 0


class ThreadingServer(ThreadingMixIn, WSGIServer):
    daemon_threads = True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--id", type=int, required=True)
    parser.add_argument("--peers", default="1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400")
    parser.add_argument("--port", type=int, help="default: 8000 + ID")
    args = parser.parse_args()
    with kvstore.open(f"kv-data/shop-{args.id}", id=args.id, peers=args.peers, values=TEXT) as kv:
        port = 8000 + args.id if args.port is None else args.port
        with make_server("127.0.0.1", port, Shop(kv), ThreadingServer) as server, suppress(KeyboardInterrupt):
            print(f"serving on http://127.0.0.1:{server.server_port}", flush=True)
            server.serve_forever()


if __name__ == "__main__":
    main()
