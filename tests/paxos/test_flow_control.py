"""The window that limits the log data on one link."""

from kvstore.paxos.flow_control import Window
from kvstore.paxos.types import PaxosConfig
from tests.paxos.harness import node


def test_window_follows_the_bandwidth_so_that_heartbeats_get_through() -> None:
    config = PaxosConfig(acceptor_id=node(1))
    window = Window(config, bytes_max=1 << 30)
    for bytes_per_s in (100e6, 1e6, 10e6):
        for _ in range(30):
            window.add_sample(window.bytes, window.bytes / bytes_per_s)
        assert config.election_timeout_s / 20 < window.bytes / bytes_per_s < config.election_timeout_s / 2
