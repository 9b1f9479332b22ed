"""How a peer port tells a client that it has dialed the wrong port. Written by hand, like `status`.

A peer port serves no client call. It sends one HTTP/2 setting of its own, which other programs ignore (RFC 9113,
section 6.5.2). The value is 0, unless the caller is on the node's machine and the node serves plaintext clients at the
same IP address. Then it holds that client port and the caller's own port as the node sees it. A caller that finds
another port than its own is behind a tunnel or a proxy, where the client port would lead to some other server.
"""

from typing import Final

PEER_PORT_SETTING: Final = 0xF6B7


def encode_client_port(client_port: int, *, caller_port: int) -> int:
    """Return the value of the setting."""
    return caller_port << 16 | client_port


def decode_client_port(value: int, *, caller_port: int) -> int:
    """Return the client port, or 0 if `value` has none for the connection from `caller_port`."""
    return value & 0xFFFF if value >> 16 == caller_port else 0
