"""Recognizes that a `grpc.Connection` has reached a node's peer port, and reads which client port the node names."""

import ipaddress
import socket
from typing import Any, Final, NamedTuple

from h2 import events
from kvproto.peer_port import PEER_PORT_SETTING, PROCESS_TOKEN_SETTING, decode_client_port

from kvclient.shared.endpoints import DEFAULT_PORT

PEER_PORT_PROBLEM: Final = "this is a peer port; use the client address that the node prints when it is ready"
_IP_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)


class Redirect(NamedTuple):
    """The client port that a node's peer port has named. `kvproto.peer_port` explains `process_token`."""

    family: int
    address: Any
    process_token: int


class PeerHint:
    """What the HTTP/2 settings of one connection's server say about its port. `Connection` describes the arguments.

    Attributes:
        redirect: Where the pool should connect next. It is set only for a peer port on loopback and without TLS.
    """

    def __init__(self, family: int, address: Any, *, uses_tls: bool, required_token: int | None) -> None:
        self._family = family
        self._address = address
        self._uses_tls = uses_tls
        self._required_token = required_token
        self._process_token: int | None = None
        self.redirect: Redirect | None = None

    @property
    def suspicion(self) -> str:
        """A suffix for handshake errors, which suggests that the endpoint may be a node's peer port.

        The client cannot know for sure: a peer port with TLS rejects the handshake before announcing that it is a peer
        port.
        """
        is_client_port = self._family not in _IP_FAMILIES or self._address[1] == DEFAULT_PORT
        return "" if is_client_port else " (or this may be a peer port, not a client port)"

    def take_redirect(self) -> Redirect | None:
        """Return `redirect` and clear it, so that it is followed only once."""
        redirect, self.redirect = self.redirect, None
        return redirect

    def refuses(self, event: events.RemoteSettingsChanged, *, own_address: Any) -> bool:
        """Read the server's settings, and return whether they show that this is not the node's client port."""
        token = event.changed_settings.get(PROCESS_TOKEN_SETTING)
        if token is not None:
            self._process_token = token.new_value
        if self._required_token not in (None, self._process_token):  # the peer port was reached through a tunnel
            return True
        peer_port = event.changed_settings.get(PEER_PORT_SETTING)
        if peer_port is None or self._family not in _IP_FAMILIES:
            return False

        host, _, *scope = self._address
        if not self._uses_tls and ipaddress.ip_address(host).is_loopback:
            client_port = decode_client_port(peer_port.new_value, caller_port=own_address[1])
            if client_port and self._process_token is not None:
                self.redirect = Redirect(self._family, (host, client_port, *scope), self._process_token)
        return True
