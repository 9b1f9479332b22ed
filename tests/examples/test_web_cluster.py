"""The copies of `examples/web_cluster.py` lose no order and count each once, although they are killed at random."""

import json
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.client import HTTPException
from pathlib import Path

import psutil
import pytest
from kvclient import TEXT, Client

from examples import web_cluster
from examples.web_cluster import ACCEPTED, Shop
from kvstore.net.ports import free_base_port
from tests.http_client import fetch_status_and_body
from tests.waiting import WAIT_S, block_until

ROUNDS = 4  # each kills one copy, except the last, which kills all three


class Copy:
    """One copy of the application, with the node that it embeds."""

    def __init__(self, directory: Path, node_id: int, base_port: int) -> None:
        peers = ",".join(f"{i + 1}=127.0.0.1:{base_port + 10 * i + 1}" for i in range(3))
        self._command = [sys.executable, web_cluster.__file__, f"--id={node_id}", f"--peers={peers}", "--port=0"]
        self._directory = directory
        self._nodes: list[psutil.Process] = []
        self.start()

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, cwd=self._directory, stdout=subprocess.PIPE, text=True)

    def wait_serving(self) -> None:
        self.url = self._process.stdout.readline().split()[-1]

    def kill(self, *, with_node: bool = True) -> None:
        if self._process.poll() is None:
            self._nodes += psutil.Process(self._process.pid).children()
        self._process.kill()
        for node in self._nodes if with_node else []:
            with suppress(psutil.NoSuchProcess):
                node.kill()
        self._process.wait()
        self._process.stdout.close()

    def request(self, path: str, body: str | None = None) -> dict | None:
        """Return the body of a successful response, or None."""
        with suppress(OSError, HTTPException, json.JSONDecodeError):  # killed in the middle of its response
            status, _, text = fetch_status_and_body(self.url + path, body).partition(" ")
            if status == "200":
                return json.loads(text)
        return None


def restart(copies: list[Copy]) -> None:
    for copy in copies:
        copy.start()
    for copy in copies:
        copy.wait_serving()


@pytest.mark.slow
@pytest.mark.e2e
def test_no_order_is_lost_or_counted_twice_when_copies_are_killed(tmp_path: Path) -> None:
    base_port, accepted, stop = free_base_port(nodes=3), [], threading.Event()
    copies = [Copy(tmp_path, node_id, base_port) for node_id in (1, 2, 3)]

    def send(order: str) -> None:
        block_until(lambda: random.choice(copies).request(f"/orders/{order}", "-"))

    def customer(name: str) -> None:
        while not stop.wait(0.2):
            order = f"{name}{len(accepted)}"
            send(order)
            accepted.append(order)
            if len(accepted) % 5 == 0:
                send(order)  # as if the response had been lost

    def wait_for_more_orders() -> None:
        target = len(accepted) + random.randint(4, 10)
        block_until(lambda: len(accepted) >= target)

    with ExitStack() as stack:
        for copy in copies:
            stack.callback(copy.kill)
        for copy in copies:
            copy.wait_serving()
        with ThreadPoolExecutor() as pool:
            customers = [pool.submit(customer, name) for name in "ab"]
            try:
                for round_number in range(ROUNDS):
                    wait_for_more_orders()
                    victims = copies if round_number == ROUNDS - 1 else [random.choice(copies)]
                    for victim in victims:
                        victim.kill(with_node=round_number != 1)  # a node that is spared stops by itself
                    if len(victims) == 1:
                        wait_for_more_orders()  # the other two keep serving
                    restart(victims)
            finally:
                stop.set()
        for each in customers:
            each.result()
        with Client(f"127.0.0.1:{base_port}", timeout=WAIT_S) as client:
            versions = {kv.key.decode(): kv.version for kv in client.get(ACCEPTED, prefix=True)}
            assert versions == {ACCEPTED + order: 1 for order in accepted}
        for copy in copies:
            block_until(lambda copy=copy: copy.request("/"))
            assert copy.request("/")["orders"] == len(accepted)


@pytest.mark.kv_cluster(nodes=1)
def test_order_that_is_sent_to_several_copies_is_counted_once(kv_client: Client) -> None:
    shop = Shop(kv_client.namespace("", values=TEXT))
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(shop.accept, [str(number // 4) for number in range(80)])) == shop.count() == 20
