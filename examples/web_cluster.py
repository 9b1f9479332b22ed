"""A web application whose three copies form a cluster, and share a queue of orders and a count of those shipped.

    python examples/web_cluster.py --id 1    # and --id 2 and --id 3, each in its own terminal
    curl -X POST localhost:8001/orders/17    # 202; copy N serves on port 8000 + N
    curl localhost:8002                      # {"waiting": 0, "shipped": 1, "reports": 9}

Kill any copy at any time, and start it again. No accepted order is lost, and each is counted exactly once.

A caller that gets no answer sends its order again, so one transaction records the order's name and queues it. A job can
reach a second worker if the first dies, so one transaction finishes and counts it. Every copy also sets the same
schedule, and together they make one report per period.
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

from kvclient import TEXT, Client, ClientClosed, Compare, Increment, KvError, Put

import kvstore

ACCEPTED = "accepted/"  # one key per order; a real shop would delete those too old to be sent again
REPORT_EVERY_S = 1


class Shop:
    """A WSGI application, and the worker that ships its orders."""

    def __init__(self, kv: Client[str]) -> None:
        self.kv = kv
        self.jobs = kv.queue("jobs", ttl=3, values="json")  # a dead worker's job returns after the ttl

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        body: dict[str, object]
        try:
            match environ["REQUEST_METHOD"], environ["PATH_INFO"].split("/")[1:]:
                case "POST", ["orders", order] if order:
                    status, body = "202 Accepted", {"new": self.accept(order)}
                case "GET", [""]:
                    status, body = "200 OK", {"waiting": len(self.jobs)}
                    body |= {name: self.count(name) for name in ("shipped", "reports")}
                case _:
                    status, body = "404 Not Found", {"error": "use POST /orders/NAME or GET /"}
        except KvError as error:  # including UnknownOutcome
            status, body = "503 Service Unavailable", {"error": f"{error}; send the request again"}
        start_response(status, [("Content-Type", "application/json")])
        return [json.dumps(body).encode() + b"\n"]

    def accept(self, order: str) -> bool:
        """Queue an order, and return whether it is new."""
        txn = self.kv.txn().when(Compare.absent(ACCEPTED + order))
        return txn.then(Put(ACCEPTED + order, "waiting"), self.jobs.enqueue({"order": order})).commit().succeeded

    def count(self, name: str) -> int:
        """Read a counter."""
        return int(counter.value) if (counter := self.kv.get(name)) else 0

    def work(self) -> None:
        """Run jobs until the store is closed."""
        while True:
            try:
                self.jobs.schedule("report", {}, every=REPORT_EVERY_S)
                while True:
                    with self.jobs.get() as job:
                        time.sleep(0.05)  # stands for the real work, which must be safe to repeat
                        if order := job.value.get("order"):
                            job.finish(Put(ACCEPTED + order, "shipped"), Increment("shipped"))
                        else:
                            job.finish(Increment("reports"))
            except ClientClosed:
                return
            except KvError as error:  # an unfinished job returns to the queue
                logging.warning("the worker will try again: %s", error)
                time.sleep(0.1)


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
