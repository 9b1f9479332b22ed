"""The host monitor's rules that depend on TCP, which the simulator does not model."""

import socket
from collections.abc import Iterable

import pytest

from kvstore.paxos.types import AcceptorId
from kvstore.peers.transport.host_monitor import HostMonitor, Traffic, read_traffic
from tests.kernel import require_segment_counts
from tests.waiting import block_until

LEADER = AcceptorId(1)


def verdicts(polls: Iterable[Traffic | None]) -> list[AcceptorId]:
    states, vanished = list(polls), []
    monitor = HostMonitor(
        heartbeat_s=0.1,
        election_timeout_s=1.0,
        traffic=lambda _: states.pop(0),
        send_probe=lambda _: None,
        on_vanished=vanished.append,
    )
    while states:
        monitor.poll(LEADER)
    return vanished


def test_each_silence_is_reported_once() -> None:
    assert verdicts(Traffic(poll, poll // 20, 0.0) for poll in range(40)) == [LEADER, LEADER]


def test_probes_that_tcp_holds_back_do_not_count() -> None:
    assert not verdicts(Traffic(poll // 16, 1, 0.0) for poll in range(40))


def test_any_answer_restarts_the_count_of_probes() -> None:
    assert not verdicts(Traffic(poll // 8, poll // 24, 0.0) for poll in range(200))


def test_long_election_timeout_delays_the_verdict_but_not_the_probes() -> None:
    now, vanished_at = 0.0, []
    monitor = HostMonitor(
        heartbeat_s=0.1,
        election_timeout_s=10.0,
        traffic=lambda _: Traffic(round(1000 * min(now, 0.3)), 1, 0.0),  # TCP holds back all probes after 0.3 s
        send_probe=lambda _: None,
        on_vanished=lambda _: vanished_at.append(now),
    )
    while now < 10.0:
        monitor.poll(LEADER)
        now += monitor.interval_s
    assert vanished_at == [pytest.approx(1.1, abs=0.03)]


def test_nothing_is_reported_without_the_counters() -> None:
    assert not verdicts([None] * 40)


def test_kernel_acknowledges_for_a_process_that_does_not_read() -> None:
    require_segment_counts()
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sock:
        before = read_traffic(sock)
        sock.send(b"probe")
        block_until(lambda: read_traffic(sock).received > before.received)
        assert read_traffic(sock).sent > before.sent
    assert read_traffic(sock) is None
