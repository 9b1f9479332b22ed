"""Followers tell a host that has left the network from one whose process is stopped."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.hosts import NEEDS_NAMESPACES, Host, private_network
from tests.waiting import block_until

pytestmark = [*NEEDS_NAMESPACES, pytest.mark.slow]

VERDICT = "the leader's host does not answer"


def find_leader(among: list[Host]) -> Host:
    def leads(host: Host) -> bool:
        return "\netcd_server_is_leader 1" in host.http("/metrics")

    def is_settled() -> bool:
        leaders[:] = filter(leads, among)
        return len(leaders) == 1 and all(host.http("/readyz").startswith("200") for host in among)

    leaders: list[Host] = []
    block_until(is_settled)
    return leaders[0]


@contextmanager
def running_hosts(directory: Path, *, election_timeout_ms: int) -> Iterator[list[Host]]:
    with private_network(directory) as network:
        hosts = []
        for number in range(3):
            (data := directory / f"data{number}").mkdir()
            hosts.append(network.add_host(user="0:0", mounts={"/data": data}))
        peers = ",".join(f"{number}={host.address}:2380" for number, host in enumerate(hosts, 1))
        for number, host in enumerate(hosts, 1):
            flags = f"--id {number} --peers {peers} --data-dir /data/node --listen-client {host.address}:2379"
            host.start(["kv-server", *flags.split(), "--insecure", "--election-timeout-ms", str(election_timeout_ms)])
        yield hosts


def test_stopped_leader_is_not_reported(tmp_path: Path) -> None:
    with running_hosts(tmp_path, election_timeout_ms=3000) as hosts:
        stopped = find_leader(hosts)
        stopped.send_signal(signal.SIGSTOP)
        find_leader([host for host in hosts if host is not stopped])
        stopped.send_signal(signal.SIGCONT)
        find_leader(hosts)
        assert not any(VERDICT in host.output for host in hosts)


def test_unplugged_leader_is_reported(tmp_path: Path) -> None:
    # A follower that is descheduled misses the time before TCP backs off. Its remaining probes then leave at doubling
    # intervals, and an ordinary election must not come first.
    with running_hosts(tmp_path, election_timeout_ms=8000) as hosts:
        unplugged = find_leader(hosts)
        unplugged.unplug()
        others = [host for host in hosts if host is not unplugged]
        find_leader(others)
        block_until(lambda: any(VERDICT in host.output for host in others))
