"""The lists in `--peers` and `--peer-addresses`, and the client ports that follow from them.

`--peers` may leave out the ids, and may leave out this node. No reading of it can form a wrong cluster of several
nodes, because a bootstrap needs every listed node to hold the same list, and no two nodes have the same *other* nodes.
Only a list of one node needs nobody's agreement. So it must be written with that node's id, and is never inferred or
proposed in a remedy: if each operator of a cluster followed that, each node would found its own.
"""

import itertools
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from kvstore.paxos.types import NODE_ID_MAX, NodeId
from kvstore.server.addresses import DEFAULT_PEER, Address, find_shared_addresses, is_on_this_machine, pairs_on_one_host
from kvstore.server.settings import ConfigError, Remedy

_STANDARD_CLIENT_PORTS: Final = range(2379, 65536, 10)  # of nodes 1, 2 and so on, as in `kv-cluster`
_UNPRIVILEGED_PORTS: Final = range(1024, 65536)
_LIST_ADVICE: Final = "give every node the same list, with the ID=HOST:PORT of all nodes, even if there is only one"
_MISSPELLED_ENTRY: Final = re.compile(
    r"(?:(?P<name>[\w-]*)[=@]|(?P<number>\d+):(?=.+:))?(?:\w+://)?"
    r"(?P<host>\[.*\]|[^:=/]*[^\d:=/][^:=/]*)?:?(?P<port>\d+)?/?"
)


def parse_peers(text: str, *, flag: str = "--peers") -> dict[NodeId, Address]:
    """Parse `1=HOST:PORT,2=HOST:PORT` into addresses sorted by node id, or raise `ConfigError`."""
    peers: dict[NodeId, Address] = {}
    for entry in _split(text):
        number, equals, rest = entry.partition("=")
        if not equals or not number.strip().isdecimal() or not 0 < int(number) <= NODE_ID_MAX:
            raise ConfigError(f"{flag}: {entry!r} is not ID=HOST:PORT with an ID from 1 to {NODE_ID_MAX}")
        node_id = NodeId(int(number))
        address = Address.parse(rest, flag=flag)
        if peers.get(node_id, address) != address:
            raise ConfigError(f"{flag}: node {node_id} is listed twice, as {peers[node_id]} and as {address}")
        peers[node_id] = address
    by_address: dict[Address, NodeId] = {}
    for node_id, peer in peers.items():
        if peer in by_address:
            raise ConfigError(f"{flag}: nodes {by_address[peer]} and {node_id} have the same address, {peer}")
        by_address[peer] = node_id
    if not peers:
        raise ConfigError(f"{flag} lists no nodes; expected ID=HOST:PORT entries, separated by commas")
    return dict(sorted(peers.items()))


def format_peers(peers: Mapping[NodeId, Address | str]) -> str:
    """Format addresses as `parse_peers` reads them."""
    return ",".join(f"{node_id}={peers[node_id]}" for node_id in sorted(peers))


def resolve_peers(text: str, *, node_id: NodeId | None, own: Address | None) -> dict[NodeId, Address]:
    """Return all initial members, from any accepted spelling of `--peers`. This may resolve host names.

    Args:
        own: The address at which peers reach this node, if another flag gives it.

    Raises:
        ConfigError: If the list is malformed, incomplete or ambiguous. It has a remedy for each likely meaning.
    """
    entries = _split(text)
    has_ids = any("=" in entry for entry in entries)
    try:
        if has_ids:
            listed = parse_peers(text)
        else:
            listed = parse_peers(",".join(f"{number}={entry}" for number, entry in enumerate(entries, 1)))
    except ConfigError as error:
        remedies = _correct_spelling(text, node_id, own)
        raise ConfigError(str(error) if remedies else f"{error}; {_LIST_ADVICE}", *remedies) from None
    if node_id is None:
        raise ConfigError(f"--peers lists nodes {', '.join(map(str, listed))}; select this node with --id")
    if not 0 < node_id <= NODE_ID_MAX:
        raise ConfigError(f"--id {node_id} is not from 1 to {NODE_ID_MAX}; number the nodes from 1")
    if has_ids and node_id in listed:
        return listed
    if len(listed) == 1:
        _refuse_shared_name(next(iter(listed.values())), node_id, own)
    return _add_this_node(listed, node_id, own) if has_ids else _number_addresses(listed, node_id, own)


def remedy_for_shared_name(
    shared: list[Address], node_id: NodeId, own: Address | None, *, etcd_scheme: str = ""
) -> Remedy | None:
    """Propose a node at each of a name's sorted addresses, so that all nodes arrive at the same list.

    Args:
        own: The address at which peers reach this node, if a flag gives it. There is no remedy unless `shared` has it.
        etcd_scheme: The scheme of the peer URLs, if the remedy is for `kvstore-etcd`.
    """
    peers = {NodeId(number): address for number, address in enumerate(shared, 1)}
    if own is None:  # behind NAT, no address is on this machine
        ids = [number for number, address in peers.items() if is_on_this_machine(address.host)] or [node_id]
    else:
        aliases = pairs_on_one_host((address, own) for address in shared if address.port == own.port)
        ids = [number for number, address in peers.items() if (address, own) in aliases]
    if not (peers and ids):
        return None
    node_id = node_id if node_id in ids else ids[0]
    condition = "If the cluster has one node at each of them"
    if etcd_scheme:
        members = ",".join(f"node{number}={etcd_scheme}://{address}" for number, address in peers.items())
        return Remedy(condition, {"name": f"node{node_id}", "initial_cluster": members})
    return Remedy(condition, {"id": node_id, "peers": format_peers(peers)})


def default_client_port(peers: Mapping[NodeId, Address], node_id: NodeId) -> int:
    """Return a node's peer port minus 1, or, if that rule fails for any of `peers`, its standard client port.

    Raises:
        ConfigError: If there is no such port.
    """
    pairs = itertools.permutations(peers.values(), 2)
    if pairs_on_one_host((lower, upper) for lower, upper in pairs if lower.port == upper.port - 1):
        port = next(standard_client_ports(peers.values(), node_id), 0)
    else:
        port = peers[node_id].port - 1
    if not port:
        raise ConfigError(f"--listen-client is required for node {node_id} with peer port {peers[node_id].port}")
    return port


def standard_client_ports(peers: Iterable[Address], node_id: NodeId) -> Iterator[int]:
    """Yield the ports 2379, 2389 and so on that none of `peers` has, starting with the `node_id`th."""
    taken = {address.port for address in peers}
    return itertools.islice((port for port in _STANDARD_CLIENT_PORTS if port not in taken), node_id - 1, None)


def _split(text: str) -> list[str]:
    return [entry.strip() for entry in text.split(",") if entry.strip()]


def _number_addresses(listed: dict[NodeId, Address], node_id: NodeId, own: Address | None) -> dict[NodeId, Address]:
    """Decide whether a list without ids, which `listed` numbers from 1, has all nodes or only the others."""
    if own is None:
        # Clusters usually have an odd size. A list of even length, or of one address, probably omits this node.
        if node_id in listed and len(listed) >= 3 and len(listed) % 2 == 1:
            return listed
        remedies = [_remedy_with_this_node(_number_others(listed.values(), node_id), node_id)]
        if node_id in listed and len(listed) > 1:
            remedies.append(Remedy("If it lists all nodes", {"peers": format_peers(listed)}))
        problem = f"--peers has no ids, and does not show which address is that of node {node_id}"
        raise ConfigError(problem if len(listed) > 1 else f"{problem}; {_LIST_ADVICE}", *remedies)
    if listed.get(node_id) == own and len(listed) > 1:
        return listed
    aliases = pairs_on_one_host((address, own) for address in listed.values() if address.port == own.port)
    others = [address for address in listed.values() if (address, own) not in aliases]
    if not others:
        raise ConfigError(f"--peers has no ids, and no address but this node's own, {own}; {_LIST_ADVICE}")
    if len(others) == len(listed):
        return _add_this_node(_number_others(others, node_id), node_id, own)
    if node_id in listed and listed[node_id] not in others:
        return listed
    own_entry = next(address for address in listed.values() if address not in others)
    corrected = format_peers(_number_others(others, node_id) | {node_id: own_entry})
    raise ConfigError(
        f"--peers has no ids, so the address of node {node_id}, {own}, must be at position {node_id}",
        Remedy("If the other nodes are in the order of their ids", {"peers": corrected}),
    )


def _refuse_shared_name(entry: Address, node_id: NodeId, own: Address | None) -> None:
    """Raise `ConfigError` if the only entry, which is not marked as this node's, may stand for it and for others."""
    if remedy := remedy_for_shared_name(find_shared_addresses(entry), node_id, own):
        raise ConfigError(f"--peers has only one name, {entry}, which has several addresses", remedy)


def _number_others(addresses: Iterable[Address], node_id: NodeId) -> dict[NodeId, Address]:
    other_ids = (NodeId(number) for number in itertools.count(1) if number != node_id)
    return dict(zip(other_ids, addresses, strict=False))


def _add_this_node(others: dict[NodeId, Address], node_id: NodeId, own: Address | None) -> dict[NodeId, Address]:
    if own is None:
        raise ConfigError(
            f"--id {node_id} is not in --peers, which lists nodes {', '.join(map(str, others))}",
            _remedy_with_this_node(others, node_id),
        )
    # All nodes must arrive at the same text, even if one flag says 127.0.0.1 and the other localhost.
    neighbours = pairs_on_one_host((other, own) for other in others.values())
    host = next((other.host for other, _ in neighbours), own.host)
    return parse_peers(format_peers(others | {node_id: Address(host, own.port)}))


def _remedy_with_this_node(others: Mapping[NodeId, Address], node_id: NodeId) -> Remedy:
    guess = _guess_address(others, node_id)
    where = f"this node is at {guess}" if guess else "with this node's address for HOST:PORT"
    peers = format_peers({**others, node_id: guess or "HOST:PORT"})
    return Remedy(f"If it lists only the other nodes, and {where}", {"peers": peers})


def _guess_address(others: Mapping[NodeId, Address], node_id: NodeId) -> Address | None:
    """Continue the pattern of the other nodes' ports, or of the numbers in their hosts, if there is one."""
    hosts = {address.host for address in others.values()}
    ports = {other: address.port for other, address in others.items()}
    if len(hosts) == 1:
        port = _extrapolate(ports, node_id)
        return Address(hosts.pop(), port) if port is not None and port in _UNPRIVILEGED_PORTS else None
    # Split each host around its last number, as in db2.example.com or 10.0.0.2.
    parts = {other: re.split(r"(\d+)(?=\D*$)", address.host) for other, address in others.items()}
    if any(len(part) != 3 for part in parts.values()) or len({(part[0], part[2]) for part in parts.values()}) > 1:
        return None
    prefix, digits, suffix = parts[min(parts)]
    number = _extrapolate({other: int(part[1]) for other, part in parts.items()}, node_id)
    port = _extrapolate(ports, node_id)
    if number is None or number < 0 or port is None or port not in _UNPRIVILEGED_PORTS:
        return None
    width = len(digits) if digits.startswith("0") else 0
    return Address(f"{prefix}{number:0{width}}{suffix}", port)


def _extrapolate(numbers: Mapping[NodeId, int], node_id: NodeId) -> int | None:
    """Return the number of `node_id`, if the given ones grow in equal steps with the id."""
    first, last = min(numbers), max(numbers)
    if first == last:  # a single number shows its step only by ending in the id, as 5002 does for node 2
        return numbers[first] - first + node_id if numbers[first] % 10 == first else None
    step = (numbers[last] - numbers[first]) // (last - first)
    if any(number != numbers[first] + step * (other - first) for other, number in numbers.items()):
        return None
    return numbers[first] + step * (node_id - first)


def _correct_spelling(text: str, node_id: NodeId | None, own: Address | None) -> tuple[Remedy, ...]:
    """Return the remedies for a list with URLs, names, ids from 0, other separators, or only hosts or ports."""
    guesses = [_guess_entry(entry) for entry in re.split(r"[,;\s]+", text) if entry]
    numbers = [number for number, _ in guesses if number is not None]
    addresses = [address for _, address in guesses if address is not None]
    if node_id is None or not guesses or len(addresses) < len(guesses):
        return ()
    flags: dict[str, str | int] = {}
    if len(numbers) < len(addresses):
        corrected = ",".join(map(str, addresses))
    else:
        shift = 1 if 0 in numbers else 0
        corrected = ",".join(f"{number + shift}={address}" for number, address in zip(numbers, addresses, strict=True))
        node_id = NodeId(node_id + shift)
        flags = {"id": node_id} if shift else {}
    if corrected == text:
        return ()
    try:
        peers = resolve_peers(corrected, node_id=node_id, own=own)
    except ConfigError as error:
        return tuple(remedy._replace(flags={**flags, **remedy.flags}) for remedy in error.remedies)
    if len(peers) == 1:
        return ()
    return (Remedy("If this is what you meant", {**flags, "peers": format_peers(peers)}),)


def _guess_entry(entry: str) -> tuple[int | None, Address | None]:
    """Return the id and the address that a malformed entry probably means, as far as it has them."""
    match = _MISSPELLED_ENTRY.fullmatch(entry)
    if match is None or not (match["host"] or match["port"]):
        return None, None
    number = re.search(r"\d+$", match["name"] or match["number"] or "")
    address = Address(match["host"] or "localhost", int(match["port"] or DEFAULT_PEER.port))
    return int(number[0]) if number else None, address if address.port in _UNPRIVILEGED_PORTS else None
