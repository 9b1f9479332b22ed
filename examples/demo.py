"""Start three local nodes, write, kill the leader and keep writing. Run it with `make demo`.

Prints each step with its duration, and exits with code 1 if a read returns an unexpected value.
"""

import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvclient import Client, KvError

from kvstore.net.ports import free_base_port
from kvstore.testing.devcluster.cluster import LocalCluster

RETRY_TIMEOUT_S = 30.0


def main() -> None:
    """Run the demo on a temporary cluster."""
    print("starting three nodes", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="kv-demo-") as directory,
        LocalCluster(Path(directory), nodes=3, base_port=free_base_port()) as cluster,
    ):
        print(f"client endpoints: {', '.join(cluster.endpoints)}")
        run_scenario(cluster)
    print("done: no acknowledged write was lost")


def run_scenario(cluster: LocalCluster) -> None:
    """Check reads and writes before, during and after a leader crash."""
    writer, *readers = cluster.node_ids
    with step(f"put greeting=hello through node {writer}"), Client(cluster.endpoint(writer)) as client:
        client.put("greeting", "hello")
    for reader in readers:
        with step(f"get greeting through node {reader}"), Client(cluster.endpoint(reader)) as client:
            check_value(client, "greeting", b"hello")

    leader = cluster.leader()
    with step(f"kill the leader, node {leader}, with SIGKILL"):
        cluster.kill(leader)

    with Client([cluster.endpoint(node_id) for node_id in cluster.node_ids if node_id != leader]) as client:
        with step("put greeting='still here' (waits for the election of a new leader)"):
            put_with_retry(client, "greeting", "still here")
        with step("get the new greeting"):
            check_value(client, "greeting", b"still here")
        with step("put and get 100 more keys"):
            for index in range(100):
                client.put(f"key-{index:03}", f"value-{index}")
            for index in range(100):
                check_value(client, f"key-{index:03}", f"value-{index}".encode())

    with step(f"restart node {leader}, which recovers from disk and catches up"):
        cluster.restart(leader)
        cluster.wait_settled(leader)
    with step(f"read the new values through node {leader}"), Client(cluster.endpoint(leader)) as client:
        check_value(client, "greeting", b"still here")
        check_value(client, "key-099", b"value-99")


def put_with_retry(client: Client, key: str, value: str) -> None:
    """Retry a put until it is acknowledged. Applying the put twice is harmless, since the value is the same."""
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            client.put(key, value)
            return
        except KvError as error:
            if time.monotonic() > deadline:
                raise
            print(f"           retrying: {error}")


def check_value(client: Client, key: str, expected: bytes) -> None:
    """Exit with an error unless `key` has the expected value."""
    kv = client.get(key)
    if kv is None or kv.value != expected:
        sys.exit(f"FAILED: {key} is {kv and kv.value!r}, expected {expected!r}")


@contextmanager
def step(description: str) -> Iterator[None]:
    """Print the description and duration of the block when it ends."""
    start = time.perf_counter()
    yield
    print(f"{(time.perf_counter() - start) * 1000:6.0f} ms  {description}", flush=True)


if __name__ == "__main__":
    main()
