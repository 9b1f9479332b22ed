"""Set a key to a value. If no value is given, print the key's current value."""

import argparse
import itertools
import sys
import time
from contextlib import closing

import grpc

from examples.minimal_store import ADDRESSES, CHANNEL_OPTIONS
from examples.minimal_store.store_pb2 import GetRequest, GetResponse, PutRequest
from examples.minimal_store.store_pb2_grpc import StoreStub


class Client:
    """Calls whichever node is the leader. Raises `TimeoutError` if it finds none within `timeout_s`."""

    def __init__(self, addresses: list[str], *, timeout_s: float = 10) -> None:
        self._timeout_s = timeout_s
        self._channels = [grpc.insecure_channel(address, CHANNEL_OPTIONS) for address in addresses]
        self._nodes = itertools.cycle([StoreStub(channel) for channel in self._channels])
        self._leader = next(self._nodes)  # a guess, which `_get_from_leader` corrects

    def get(self, key: str) -> str | None:
        """Return the value of `key`, or None if it has none."""
        response = self._get_from_leader(key, deadline=time.monotonic() + self._timeout_s)
        return response.value if response.HasField("value") else None

    def put(self, key: str, value: str) -> None:
        """Set `key` to `value`. If this raises `grpc.RpcError`, the put may still take effect."""
        deadline = time.monotonic() + self._timeout_s
        while True:
            # Find the leader with a get, because a get is safe to repeat on one node after another.
            self._get_from_leader(key, deadline=deadline)
            try:
                self._leader.Put(PutRequest(key=key, value=value), timeout=self._timeout_s)
                return
            except grpc.RpcError as error:
                # Repeat the put only if the node refused it. After any other error, the put may have taken effect, and
                # a second copy of it could overwrite a later put.
                if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
                    raise

    def _get_from_leader(self, key: str, *, deadline: float) -> GetResponse:
        while time.monotonic() < deadline:
            try:
                response: GetResponse = self._leader.Get(GetRequest(key=key), timeout=1)
                return response
            except grpc.RpcError:
                self._leader = next(self._nodes)
                time.sleep(0.02)
        raise TimeoutError(f"found no leader within {self._timeout_s:g} s; start a majority of the nodes")

    def close(self) -> None:
        for channel in self._channels:
            channel.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("key")
    parser.add_argument("value", nargs="?")
    parser.add_argument("--nodes", default=ADDRESSES, help="the addresses of all nodes (default: %(default)s)")
    options = parser.parse_args()
    try:
        with closing(Client(options.nodes.split(","))) as client:
            if options.value is not None:
                client.put(options.key, options.value)
            elif (value := client.get(options.key)) is not None:
                print(value)
            else:
                sys.exit(f"{options.key} has no value")
    except TimeoutError as error:
        sys.exit(str(error))
    except grpc.RpcError as error:
        sys.exit(f"the put was not acknowledged, and may or may not take effect: {error.details()}")


if __name__ == "__main__":
    main()
