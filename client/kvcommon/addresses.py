"""Splits the addresses of nodes."""


def split_address(address: str) -> tuple[str, str]:
    """Split `HOST:PORT` into the host and the port. An IPv6 host, as in `[::1]:2379`, keeps its brackets."""
    host, _, port = address.rpartition(":")
    return host, port


def socket_address(address: str) -> tuple[str, int]:
    """Convert `HOST:PORT` to the form that sockets take, in which an IPv6 host has no brackets."""
    host, port = split_address(address)
    return host.strip("[]"), int(port)
