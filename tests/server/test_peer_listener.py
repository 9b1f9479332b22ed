"""A node that waits for its peers says if they cannot reach the address that it has bound."""

import pytest

from kvstore.server.config.server_config import ServerConfig
from kvstore.server.startup.bootstrap_or_join import describe_peer_listener


@pytest.mark.parametrize(("other", "needs_remedy"), [("192.0.2.1", True), ("127.0.0.2", False)])
def test_own_name_resolves_to_loopback(other, needs_remedy):
    text = describe_peer_listener(ServerConfig.build(id=1, peers=f"1=localhost:2380,2={other}:2380"))
    assert "listens for peers on 127.0.0.1:2380" in text
    assert ("--listen-peer 0.0.0.0:2380" in text) == needs_remedy
