"""Looks for the cause of a failed request, so that `kv-client` can suggest a remedy (see `Settings.explain`)."""

import os
import socket
from collections.abc import Sequence
from queue import Empty, SimpleQueue
from typing import Final

from kvclient.model.results import Member
from kvclient.shared.endpoints import DEFAULT_ENDPOINT, UNIX_SCHEME
from kvclient.shared.process import start_thread
from kvcommon.addresses import socket_address
from kvcommon.quorum import describe_lost_quorum

TIMEOUT_S: Final = 1.0  # short, because a diagnosis delays the error message

# By default, nodes that share a machine serve clients on ports 2379, 2389, 2399 and so on. The diagnosis looks for up
# to `_LOCAL_NODES` such nodes.
_LOCAL_NODES: Final = 5
_PORTS_PER_LOCAL_NODE: Final = 10


def advise_on_default_endpoint() -> str | None:
    """Return advice for when nothing listens at the default endpoint. It lists any other local nodes that answer."""
    host, first_port = socket_address(DEFAULT_ENDPOINT)
    advice = "this is the default address: start kv-server, or name your nodes with --endpoints or KV_ENDPOINTS"
    ports = (first_port + _PORTS_PER_LOCAL_NODE * index for index in range(1, _LOCAL_NODES))
    live_endpoints = [f"{host}:{port}" for port in ports if is_listening(f"{host}:{port}")]
    if live_endpoints:
        endpoints = ",".join([DEFAULT_ENDPOINT, *live_endpoints])
        advice += f". For the nodes that run on this machine: export KV_ENDPOINTS={endpoints}"
    return advice


def describe_missing_quorum(members: Sequence[Member]) -> str | None:
    """Explain why the node that reported `members` has no quorum, by listing the voters that it cannot reach.

    Return None if the node reaches a quorum, or if the server is etcd, whose member list does not show which members
    are connected.
    """
    if not any(member.release for member in members):  # etcd reports no releases
        return None
    voters = [member for member in members if member.role in ("leader", "voter")]
    # Only a connected member's release is known.
    missing = {member.member_id: member.peer_urls[0].rpartition("://")[2] for member in voters if not member.release}
    return describe_lost_quorum(len(voters), missing)


def is_listening(endpoint: str) -> bool:
    """Return whether anything accepts connections at `host:port` or `unix://path`."""
    if endpoint.startswith(UNIX_SCHEME):
        return os.path.exists(endpoint.removeprefix(UNIX_SCHEME))
    has_connected: SimpleQueue[bool] = SimpleQueue()

    def connect() -> None:
        try:
            socket.create_connection(socket_address(endpoint), timeout=TIMEOUT_S).close()
        except (OSError, ValueError):
            has_connected.put(False)
        else:
            has_connected.put(True)

    start_thread(connect)  # in a thread, because the socket's timeout does not cover the name lookup
    try:
        return has_connected.get(timeout=TIMEOUT_S)
    except Empty:
        return False
