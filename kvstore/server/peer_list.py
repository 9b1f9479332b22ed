"""The lists in `--peers` and `--peer-addresses`."""

from kvstore.paxos.types import NODE_ID_MAX, NodeId
from kvstore.server.addresses import Address
from kvstore.server.settings import ConfigError


def parse_peers(text: str, *, flag: str = "--peers") -> dict[NodeId, Address]:
    """Parse `1=HOST:PORT,2=HOST:PORT` into addresses sorted by node id, or raise `ConfigError`."""
    peers: dict[NodeId, Address] = {}
    for part in filter(None, (p.strip() for p in text.split(","))):
        number, equals, address = part.partition("=")
        if not equals or not number.strip().isdecimal() or not 0 < int(number) <= NODE_ID_MAX:
            raise ConfigError(f"{flag}: {part!r} is not ID=HOST:PORT with an ID from 1 to {NODE_ID_MAX}")
        node_id = NodeId(int(number))
        if node_id in peers:
            raise ConfigError(f"{flag}: node {node_id} is listed twice, as {peers[node_id]} and as {address}")
        peers[node_id] = Address.parse(address, flag=flag)
    by_address: dict[Address, NodeId] = {}
    for node_id, peer in peers.items():
        if peer in by_address:
            raise ConfigError(f"{flag}: nodes {by_address[peer]} and {node_id} have the same address, {peer}")
        by_address[peer] = node_id
    if not peers:
        raise ConfigError(f"{flag} lists no nodes; expected a value such as 1=127.0.0.1:2380")
    return dict(sorted(peers.items()))
