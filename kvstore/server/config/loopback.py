"""Advice for an operator whose node listens for peers on a loopback address, although its peers are on other hosts.

That is easily overlooked, because Debian maps a host's own name to 127.0.1.1, and because the default peer address is
127.0.0.1:2380. All functions here resolve host names, and take addresses in the form `HOST:PORT`.
"""

from collections.abc import Iterable, Sequence

from kvcommon.addresses import split_address

from kvstore.server.config.addresses import Address, are_loopback, resolve_promptly
from kvstore.server.config.server_config import ServerConfig


def describe_bound_address(listener: Address) -> str:
    """Say to which IP address the peer port `listener` is bound."""
    ipv4_addresses = [ip for ip in resolve_promptly([listener])[listener.host] if ":" not in ip]
    return f"this node listens for peers on {min(ipv4_addresses, default=listener.host)}:{listener.port}"


def advise_on_own_loopback(config: ServerConfig, others: Iterable[str]) -> str:
    """Return advice if this node listens for peers only on loopback, although a peer is on another host.

    `others` are the peers' addresses. Return "" if there is no such problem.
    """
    listener = config.listen_peer
    if listener is None or not _are_local(map(str, config.peer_listeners)) or _are_local(others):
        return ""
    flag = f"--listen-peer-urls {config.peer_scheme}://" if config.uses_etcd_flags else "--listen-peer "
    remedy = f"pass {flag}0.0.0.0:{listener.port}"
    is_own_name = listener.host != "localhost" and not listener.host.startswith(("127.", "["))
    if is_own_name:
        remedy = f"map {listener.host} to this host's network address in /etc/hosts, or {remedy}"
    return f"{describe_bound_address(listener)}, which other hosts cannot reach: {remedy}"


def advise_on_listed_loopback(config: ServerConfig, listed: Sequence[str]) -> str:
    """Return advice if this node cannot join because the cluster lists only loopback addresses for its peer ports.

    `listed` holds the peer addresses that the cluster has reported. Return "" if any of them is not a loopback address.
    Also return "" if the `--join` endpoints are loopback addresses too, because the cluster is then on this host.
    """
    if not listed or not _are_local(listed) or _are_local(map(str, config.join)):
        return ""
    _, port = split_address(listed[0])
    return (
        f"a member of the cluster has the peer address {listed[0]}, a loopback address that other hosts cannot reach: "
        f"on the host given in --join, restart that member with --listen-peer 0.0.0.0:{port}"
    )


def _are_local(addresses: Iterable[str]) -> bool:
    hosts = [Address(split_address(address)[0], 0) for address in addresses]
    return all(map(are_loopback, resolve_promptly(hosts).values()))
