"""The window that limits the log data on one link."""

from kvstore.paxos.flow_control import AcceptFlow, Window
from kvstore.paxos.types import PaxosConfig
from tests.paxos.harness import node


def test_quick_replies_let_more_accepts_through() -> None:
    flow = AcceptFlow(PaxosConfig(acceptor_id=node(1)))
    before = sum(flow.try_send(1000) for _ in range(1000))
    flow.on_heartbeat_sent(1)
    flow.on_heartbeat_reply(1, round_trip_s=0.001)
    after = sum(flow.try_send(1000) for _ in range(1000))
    assert after > before


def test_heartbeats_to_a_dead_member_do_not_pile_up_in_memory() -> None:
    flow = AcceptFlow(PaxosConfig(acceptor_id=node(1)))
    assert flow.try_send(1000)
    for number in range(1, 100):
        flow.on_heartbeat_sent(number)
    assert len(flow._marks) == 1


def test_slow_round_trip_on_an_idle_link_does_not_shrink_the_window() -> None:
    window = Window(PaxosConfig(acceptor_id=node(1)), bytes_max=1 << 30)
    window.add_sample(1 << 20, round_trip_s=0.001)
    before = window.bytes
    window.add_sample(0, round_trip_s=5.0)
    assert window.bytes == before


def test_window_follows_the_bandwidth_so_that_heartbeats_get_through() -> None:
    config = PaxosConfig(acceptor_id=node(1))
    window = Window(config, bytes_max=1 << 30)
    for bytes_per_s in (100e6, 1e6, 10e6):
        for _ in range(30):
            window.add_sample(window.bytes, window.bytes / bytes_per_s)
        assert config.election_timeout_s / 20 < window.bytes / bytes_per_s < config.election_timeout_s / 2
