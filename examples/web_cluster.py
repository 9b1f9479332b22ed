"""A web application whose three copies form a cluster, and share a queue of orders and a count of those shipped.

    python examples/web_cluster.py --id 1    # and --id 2 and --id 3, each in its own terminal
    curl -X POST localhost:8001/orders/17    # 202; copy N serves on port 8000 + N
    curl localhost:8002                      # {"waiting": 0, "shipped": 1}

Kill any copy at any time, and start it again. No accepted order is lost, and each is counted exactly once.

An order can still reach a worker twice: its worker may die after counting it but before finishing the job, and a caller
that gets no answer must send it again, although it may have been queued. `kv.incr` would count both, since it applies
each call once, not each order. So the caller names the order, and one transaction records that name and counts it.
"""

import argparse
import json
import logging
import threading
import time
from contextlib import suppress
from socketserver import ThreadingMixIn
from wsgiref.simple_server import WSGIServer, make_server
from wsgiref.types import StartResponse, WSGIEnvironment

from kvclient import TEXT, Client, ClientClosed, Compare, KvError, Put

import kvstore

COUNTER = "shipped-count"
RECEIPTS = "shipped/"  # one key per order; a real shop would delete those too old to be sent again


class Shop:
    """A WSGI application, and the worker that ships its orders."""

    def __init__(self, kv: Client[str]) -> None:
        self.kv = kv
        # A dead worker's order returns after the ttl. That uses up an attempt, though the order is not to blame.
        self.orders = kv.queue("orders", ttl=3, attempts=100)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        body: dict[str, object]
        try:
            match environ["REQUEST_METHOD"], environ["PATH_INFO"].split("/")[1:]:
                case "POST", ["orders", order] if order:
                    status, body = "202 Accepted", {"job": self.orders.put(order)}
                case "GET", [""]:
                    status, body = "200 OK", {"waiting": self.orders.size(), "shipped": self.read_counter()[0]}
                case _:
                    status, body = "404 Not Found", {"error": "use POST /orders/NAME or GET /"}
        except KvError as error:  # including UnknownOutcome
            status, body = "503 Service Unavailable", {"error": f"{error}; send the request again"}
        start_response(status, [("Content-Type", "application/json")])
        return [json.dumps(body).encode() + b"\n"]

    def work(self) -> None:
        """Ship orders until the store is closed."""
        while True:
            try:
                with self.orders.get() as job:
                    time.sleep(0.05)  # stands for the real work, which must be safe to repeat
                    self.count_once(job.value)
            except ClientClosed:
                return
            except KvError as error:  # an unfinished job returns to the queue
                logging.warning("the worker will try again: %s", error)
                time.sleep(0.1)

    def count_once(self, order: str) -> None:
        """Add one to the counter, unless the order has been counted."""
        receipt = RECEIPTS + order
        while self.kv.get(receipt) is None:
            count, revision = self.read_counter()
            txn = self.kv.txn().when(Compare.absent(receipt), Compare.mod(COUNTER) == revision)
            if txn.then(Put(receipt, ""), Put(COUNTER, str(count + 1))).commit():
                return

    def read_counter(self) -> tuple[int, int]:
        """Return the count and the revision of its last change."""
        counter = self.kv.get(COUNTER)
        return (0, 0) if counter is None else (int(counter.value), counter.mod_revision)


class ThreadingServer(ThreadingMixIn, WSGIServer):
    daemon_threads = True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--id", type=int, required=True)
    parser.add_argument("--peers", default="1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400")
    parser.add_argument("--port", type=int, help="default: 8000 + ID")
    args = parser.parse_args()
    with kvstore.open(f"kv-data/shop-{args.id}", id=args.id, peers=args.peers, auto_join=True, values=TEXT) as kv:
        shop = Shop(kv)
        threading.Thread(target=shop.work, daemon=True).start()
        port = 8000 + args.id if args.port is None else args.port
        with make_server("127.0.0.1", port, shop, ThreadingServer) as server, suppress(KeyboardInterrupt):
            print(f"serving on http://127.0.0.1:{server.server_port}", flush=True)
            server.serve_forever()


if __name__ == "__main__":
    main()
