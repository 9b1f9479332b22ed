"""Parses `--peers` and `--peer-addresses`, suggests corrections, and derives the default client port.

The full form of a list is `1=a:2380,2=b:2380,3=c:2380`. Throughout this module, `own` is this node's peer address if
another flag gives it, and otherwise None. A *remedy* is a corrected set of flags that an error suggests. A *shared
name* is a host name that resolves to the addresses of several nodes.

`--peers` may leave out the ids, and may leave out this node, so this module must infer what the list means. If the list
has several nodes, a wrong inference is harmless, because those nodes found a cluster only if they all have the same
list. For example, suppose that each node lists only the other nodes, and this module mistakes those lists for complete
lists. Every node would have a different list, so no cluster would form.

A list of one node has no such protection, because that node needs nobody's agreement to found a cluster. This module
therefore accepts a cluster of one node only if the list gives the node's id. It also never suggests a list of one node
in a remedy: if the operator followed that remedy on every node of a cluster, each node would found its own cluster.
"""

import itertools
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from kvstore.paxos.types import NODE_ID_MAX, NodeId
from kvstore.server.config.addresses import (
    DEFAULT_PEER,
    Address,
    find_shared_addresses,
    is_on_this_machine,
    pairs_on_one_host,
)
from kvstore.server.config.settings import ConfigError, Remedy

# The client ports that `kv-cluster` uses: 2379 for node 1, 2389 for node 2, and so on.
_STANDARD_CLIENT_PORTS: Final = range(2379, 65536, 10)
_UNPRIVILEGED_PORTS: Final = range(1024, 65536)
_LIST_ADVICE: Final = "give every node the same list, with the ID=HOST:PORT of all nodes, even if there is only one"
# Matches a malformed entry of the peer list, so that `_guess_entry` can guess what was meant. Every part is optional: a
# label (`node1=`, `node1@` or `1:`), a URL scheme, a host and a port.
_MISSPELLED_ENTRY: Final = re.compile(
    r"(?:(?P<name>[\w-]*)[=@]|(?P<number>\d+):(?=.+:))?(?:\w+://)?"
    r"(?P<host>\[.*\]|[^:=/]*[^\d:=/][^:=/]*)?:?(?P<port>\d+)?/?"
)


def parse_peers(text: str, *, flag: str = "--peers") -> dict[NodeId, Address]:
    """Parse `1=HOST:PORT,2=HOST:PORT` into addresses sorted by node id, or raise `ConfigError`."""
    peers: dict[NodeId, Address] = {}
    for entry in _split(text):
        number, equals, rest = entry.partition("=")
        has_id = equals and number.strip().isdecimal()
        if not has_id or not 0 < int(number) <= NODE_ID_MAX:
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
        ConfigError: If the list is malformed, incomplete or ambiguous. The error suggests a corrected list for each
            thing that the user is likely to have meant.
    """
    entries = _split(text)
    has_ids = any("=" in entry for entry in entries)
    try:
        if has_ids:
            listed = parse_peers(text)
        else:
            numbered = [f"{number}={entry}" for number, entry in enumerate(entries, 1)]
            listed = parse_peers(",".join(numbered))
    except ConfigError as error:
        remedies = _correct_spelling(text, node_id, own)
        problem = str(error) if remedies else f"{error}; {_LIST_ADVICE}"
        raise ConfigError(problem, *remedies) from None

    if node_id is None:
        raise ConfigError(f"--peers lists nodes {', '.join(map(str, listed))}; select this node with --id")
    if not 0 < node_id <= NODE_ID_MAX:
        raise ConfigError(f"--id {node_id} is not from 1 to {NODE_ID_MAX}; number the nodes from 1")

    if has_ids and node_id in listed:
        return listed
    if len(listed) == 1:
        (only_address,) = listed.values()
        _refuse_shared_name(only_address, node_id, own)
    if has_ids:
        return _add_this_node(listed, node_id, own)
    return _number_addresses(listed, node_id, own)


def remedy_for_shared_name(
    shared: list[Address], node_id: NodeId, own: Address | None, *, etcd_scheme: str = ""
) -> Remedy | None:
    """Suggest settings for a cluster with one node at each address in `shared`. Return None if no settings fit.

    Args:
        shared: The addresses of a *shared name*, which is a host name that may stand for several nodes. They must be
            sorted, so that all nodes suggest the same list. If there are none, the result is None.
        own: The address at which peers reach this node, if a flag gives it. If it is given but matches no address in
            `shared`, the result is None.
        etcd_scheme: The scheme of the peer URLs, if the suggestion is for `kvstore-etcd`.
    """
    peers = {NodeId(number): address for number, address in enumerate(shared, 1)}
    if own is None:
        own_ids = [number for number, address in peers.items() if is_on_this_machine(address.host)]
        if not own_ids:  # None of the addresses belongs to this machine, which can happen behind NAT.
            own_ids = [node_id]
    else:
        aliases = _find_aliases(own, shared)
        own_ids = [number for number, address in peers.items() if address in aliases]
    if not peers or not own_ids:
        return None
    if node_id not in own_ids:
        node_id = own_ids[0]

    condition = "If the cluster has one node at each of these addresses"
    if etcd_scheme:
        members = ",".join(f"node{number}={etcd_scheme}://{address}" for number, address in peers.items())
        return Remedy(condition, {"name": f"node{node_id}", "initial_cluster": members})
    return Remedy(condition, {"id": node_id, "peers": format_peers(peers)})


def default_client_port(peers: Mapping[NodeId, Address], node_id: NodeId) -> int:
    """Return a node's default client port, which is usually its peer port minus 1.

    That rule fails if two nodes on one host have consecutive peer ports. With 5001 and 5002, for example, the second
    node's client port would be the first node's peer port. In such a cluster, every node uses its *standard* client
    port instead: 2379 for node 1, 2389 for node 2, and so on.

    Raises:
        ConfigError: If neither rule gives a valid port.
    """
    pairs = itertools.permutations(peers.values(), 2)
    consecutive = [(lower, upper) for lower, upper in pairs if lower.port == upper.port - 1]
    if pairs_on_one_host(consecutive):
        port = next(standard_client_ports(peers.values(), node_id), 0)
    else:
        port = peers[node_id].port - 1
    if not port:
        raise ConfigError(
            f"--listen-client is required for node {node_id} with peer port {peers[node_id].port}, because no default "
            "client port can be derived"
        )
    return port


def standard_client_ports(peers: Iterable[Address], node_id: NodeId) -> Iterator[int]:
    """Yield the standard client ports 2379, 2389 and so on, beginning with the port for node `node_id`.

    Ports that one of `peers` uses are left out. Of the remaining ports, the first is for node 1, the second for node 2,
    and so on.
    """
    peer_ports = {address.port for address in peers}
    free_ports = (port for port in _STANDARD_CLIENT_PORTS if port not in peer_ports)
    return itertools.islice(free_ports, node_id - 1, None)


def _split(text: str) -> list[str]:
    return [entry.strip() for entry in text.split(",") if entry.strip()]


def _find_aliases(own: Address, addresses: Iterable[Address]) -> list[Address]:
    """Return the `addresses` that have the same port and host as `own`, even if they use another name for the host."""
    same_port = [(address, own) for address in addresses if address.port == own.port]
    return [address for address, _ in pairs_on_one_host(same_port)]


def _number_addresses(listed: dict[NodeId, Address], node_id: NodeId, own: Address | None) -> dict[NodeId, Address]:
    """Return all initial members from a list without ids, or raise `ConfigError` if the list is ambiguous.

    `listed` numbers the addresses by position, from 1. It may hold all nodes, or only the nodes other than this one.
    """
    if own is None:
        # Clusters usually have an odd number of nodes. So assume that the list includes this node only if its length is
        # odd, at least 3, and at least `node_id`. Any other list may omit this node, so raise an error that asks for
        # explicit ids.
        if node_id in listed and len(listed) >= 3 and len(listed) % 2 == 1:
            return listed
        as_others = _number_others(listed.values(), node_id)
        remedies = [_remedy_with_this_node(as_others, node_id)]
        if node_id in listed and len(listed) > 1:
            remedies.append(Remedy("If it lists all nodes", {"peers": format_peers(listed)}))
        problem = f"--peers has no ids, and does not show which address belongs to node {node_id}"
        if len(listed) <= 1:
            problem += f"; {_LIST_ADVICE}"
        raise ConfigError(problem, *remedies)

    if listed.get(node_id) == own and len(listed) > 1:
        return listed
    aliases = _find_aliases(own, listed.values())
    others = [address for address in listed.values() if address not in aliases]
    if not others:
        raise ConfigError(f"--peers has no ids, and lists no address except this node's, {own}; {_LIST_ADVICE}")
    if len(others) == len(listed):
        return _add_this_node(_number_others(others, node_id), node_id, own)
    if node_id in listed and listed[node_id] not in others:
        return listed

    own_entry = aliases[0]
    corrected = format_peers(_number_others(others, node_id) | {node_id: own_entry})
    raise ConfigError(
        f"--peers has no ids, so the address of node {node_id}, {own}, must be at position {node_id}",
        Remedy("If the other nodes are in the order of their ids", {"peers": corrected}),
    )


def _refuse_shared_name(entry: Address, node_id: NodeId, own: Address | None) -> None:
    """Raise `ConfigError` if the only entry of `--peers` resolves to several nodes, possibly including this node."""
    shared = find_shared_addresses(entry)
    remedy = remedy_for_shared_name(shared, node_id, own)
    if remedy is not None:
        raise ConfigError(f"--peers has only one name, {entry}, which has several addresses", remedy)


def _number_others(addresses: Iterable[Address], node_id: NodeId) -> dict[NodeId, Address]:
    """Give the addresses the ids 1, 2, 3 and so on, skipping the id `node_id`."""
    other_ids = (NodeId(number) for number in itertools.count(1) if number != node_id)
    return dict(zip(other_ids, addresses, strict=False))


def _add_this_node(others: dict[NodeId, Address], node_id: NodeId, own: Address | None) -> dict[NodeId, Address]:
    """Return `others` plus this node, or raise `ConfigError` if this node's address is unknown."""
    if own is None:
        raise ConfigError(
            f"--id {node_id} is not in --peers, which lists nodes {', '.join(map(str, others))}",
            _remedy_with_this_node(others, node_id),
        )
    # If another listed node is on this node's host, use that node's spelling of the host. All nodes must arrive at the
    # same list, even if one flag says 127.0.0.1 and another says localhost.
    neighbours = pairs_on_one_host((other, own) for other in others.values())
    host = next((other.host for other, _ in neighbours), own.host)
    peers = others | {node_id: Address(host, own.port)}
    return parse_peers(format_peers(peers))  # parsing sorts the nodes and refuses duplicates


def _remedy_with_this_node(others: Mapping[NodeId, Address], node_id: NodeId) -> Remedy:
    """Return a remedy that adds this node to `others`, with a guessed address or a placeholder."""
    guess = _guess_address(others, node_id)
    where = f"this node is at {guess}" if guess else "you replace HOST:PORT with this node's address"
    peers = format_peers({**others, node_id: guess or "HOST:PORT"})
    return Remedy(f"If it lists only the other nodes, and {where}", {"peers": peers})


def _guess_address(others: Mapping[NodeId, Address], node_id: NodeId) -> Address | None:
    """Guess this node's address from the pattern of the other nodes' addresses, or return None without a pattern.

    For example, `1=db1:5001,2=db2:5002` suggests `db3:5003` for node 3.
    """
    ports = {other: address.port for other, address in others.items()}
    port = _extrapolate(ports, node_id)
    if port is None or port not in _UNPRIVILEGED_PORTS:
        return None
    host = _guess_host(others, node_id)
    return None if host is None else Address(host, port)


def _guess_host(others: Mapping[NodeId, Address], node_id: NodeId) -> str | None:
    """Guess the host of `node_id` from the hosts of the other nodes, or return None if they show no pattern.

    If the other nodes all have the same host, return that host. If their hosts are numbered, continue the numbering:
    `db1` for node 1 and `db2` for node 2 give `db3` for node 3.
    """
    hosts = {address.host for address in others.values()}
    if len(hosts) == 1:
        return hosts.pop()

    # Split each host around its last number, as in db2.example.com or 10.0.0.2.
    patterns = set()
    digits_by_node = {}
    for other, address in others.items():
        parts = re.split(r"(\d+)(?=\D*$)", address.host)
        if len(parts) != 3:
            return None
        prefix, digits, suffix = parts
        patterns.add((prefix, suffix))
        digits_by_node[other] = digits
    if len(patterns) > 1:
        return None

    numbers = {other: int(digits) for other, digits in digits_by_node.items()}
    number = _extrapolate(numbers, node_id)
    if number is None or number < 0:
        return None

    prefix, suffix = patterns.pop()
    first_digits = digits_by_node[min(others)]
    width = len(first_digits) if first_digits.startswith("0") else 0
    return f"{prefix}{number:0{width}}{suffix}"


def _extrapolate(numbers: Mapping[NodeId, int], node_id: NodeId) -> int | None:
    """Predict a port or host number for `node_id` from the other nodes' `numbers`.

    For example, `{1: 2380, 2: 2390}` gives 2400 for node 3. Return None unless the numbers change in equal steps.
    """
    first, last = min(numbers), max(numbers)
    # If only one other node is known, there is no step to measure. Assume a step of 1, but only if that node's id is
    # the last digit of its port or host number. For example, port 5002 for node 2 gives 5003 for node 3.
    if first == last:
        ends_in_id = numbers[first] % 10 == first
        return numbers[first] - first + node_id if ends_in_id else None

    step = (numbers[last] - numbers[first]) // (last - first)
    if any(number != numbers[first] + step * (other - first) for other, number in numbers.items()):
        return None
    return numbers[first] + step * (node_id - first)


def _correct_spelling(text: str, node_id: NodeId | None, own: Address | None) -> tuple[Remedy, ...]:
    """Return remedies that correct a malformed `--peers`, if its meaning can be guessed.

    The recognized mistakes are URLs in place of addresses, names in place of ids, ids that start at 0, separators other
    than commas, and entries that have only a host or only a port.
    """
    guesses = [_guess_entry(entry) for entry in re.split(r"[,;\s]+", text) if entry]
    numbers = [number for number, _ in guesses if number is not None]
    addresses = [address for _, address in guesses if address is not None]
    if node_id is None or not guesses or len(addresses) < len(guesses):
        return ()

    flags: dict[str, str | int] = {}
    if len(numbers) < len(addresses):
        corrected = ",".join(map(str, addresses))
    else:
        if 0 in numbers:  # the nodes were numbered from 0
            numbers = [number + 1 for number in numbers]
            node_id = NodeId(node_id + 1)
            flags["id"] = node_id
        corrected = ",".join(f"{number}={address}" for number, address in zip(numbers, addresses, strict=True))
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
    """Return the id and the address that a malformed entry probably means, with None for a missing part."""
    match = _MISSPELLED_ENTRY.fullmatch(entry)
    if match is None or not (match["host"] or match["port"]):
        return None, None

    label = match["name"] or match["number"] or ""
    digits = re.search(r"\d+$", label)
    number = int(digits.group()) if digits else None

    host = match["host"] or "localhost"
    port = int(match["port"] or DEFAULT_PEER.port)
    address = Address(host, port) if port in _UNPRIVILEGED_PORTS else None
    return number, address
