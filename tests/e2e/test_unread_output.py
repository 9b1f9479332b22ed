"""Real processes whose standard error, audit log, systemd socket or certificate files take or give nothing."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from kvclient import Client

from kvstore.system import processes
from kvstore.system.output import QUEUE_BYTES_MAX
from tests.e2e.clusters import KV_SERVER, run_cluster
from tests.e2e.nodes import Node, peer_list
from tests.metrics import scrape
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@contextmanager
def with_unread_output(*command: object) -> Iterator["subprocess.Popen[bytes]"]:
    """Run a command whose standard output and error go to a pipe that is full."""
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        os.set_blocking(writer, False)
        with suppress(BlockingIOError):
            while True:
                os.write(writer, b"x")
        os.set_blocking(writer, True)
        with subprocess.Popen(list(map(str, command)), stdout=writer, stderr=writer) as process:
            try:
                yield process
            finally:
                process.kill()


def overflow_audit_log(node: Node) -> None:
    """Make administrative calls, of which each is recorded with more than 1 KiB, until the node has dropped some."""
    with Client(node.client_address, timeout=WAIT_S) as client:
        for number in range(QUEUE_BYTES_MAX // 1024):
            client.auth.add_role(name := "\N{SNOWMAN}" * 200)
            client.auth.delete_role(name)
            if number % 100 == 0 and scrape(node.client_address)("kvstore_log_lines_dropped_total", log="audit"):
                return
    pytest.fail("no record was dropped")


def test_node_whose_output_nobody_reads_completes_a_quorum_and_stops(nodes: dict[int, Node]) -> None:
    peers = f"--peers={peer_list(nodes[1], nodes[2], nodes[3])}"
    flags = ("--id=1", peers, f"--data-dir={nodes[1].directory}", "--audit-log=-", "--election-timeout-ms=5000")
    with with_unread_output(*KV_SERVER, *flags) as process:
        for i in (2, 3):
            nodes[i].start("--id", i, peers)
        for i in (1, 2, 3):
            nodes[i].wait_voting()
        nodes[3].kill()
        with Client(nodes[1].client_address, timeout=WAIT_S) as client:
            client.put("key", "value")
        process.terminate()
        assert process.wait(WAIT_S) == 0


def test_node_that_cannot_start_exits_although_nobody_reads_why() -> None:
    with with_unread_output(*KV_SERVER, "--no-such-flag") as process:
        assert process.wait(WAIT_S) == 2


def test_audit_log_that_nobody_reads_loses_records_and_counts_them(nodes: dict[int, Node], tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "audit")
    node = nodes[1].start("--id=1", "--peers", peer_list(nodes[1]), "--audit-log", tmp_path / "audit").wait_voting()
    overflow_audit_log(node)
    node.stop()


def test_archiver_whose_output_nobody_reads_archives_and_stops(nodes: dict[int, Node], tmp_path: Path) -> None:
    node, port = nodes[1].start("--id=1", "--peers", peer_list(nodes[1])).wait_voting(), nodes[2].client_address
    command = ("archive", node.client_address, tmp_path / "archive", "--metrics-port", port.split(":")[1])

    def is_restorable() -> bool:
        with suppress(OSError):
            return scrape(port)("kvstore_archive_restorable_timestamp_seconds") > 0
        return False

    with with_unread_output(sys.executable, "-m", "kvstore.cli.admin", *command) as process:
        node.put_test_key("value")
        block_until(is_restorable)
        assert scrape(port)("kvstore_log_lines_dropped_total") == 0
        process.terminate()
        assert process.wait(WAIT_S) == 0


def test_readiness_reaches_a_systemd_that_is_slow_to_read(nodes: dict[int, Node], tmp_path: Path) -> None:
    path = str(tmp_path / "notify")
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
        socket.socket(systemd.family, systemd.type) as other,
    ):
        systemd.bind(path)
        with suppress(BlockingIOError):
            while True:
                other.sendto(b"other", socket.MSG_DONTWAIT, path)
        nodes[1].start("--id=1", "--peers", peer_list(nodes[1]), NOTIFY_SOCKET=path).wait_voting().put_test_key("value")
        systemd.settimeout(WAIT_S)
        while systemd.recv(100) != b"READY=1":
            pass


def test_node_serves_and_stops_while_its_certificate_file_hangs(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=1, secure=True) as cluster:
        os.mkfifo(tmp_path / "pipe")
        (tmp_path / "pipe").replace(certificate := cluster.certs.node(1).cert)

        def open_once_the_node_reads() -> int | None:
            with suppress(OSError):
                return os.open(certificate, os.O_WRONLY | os.O_NONBLOCK)
            return None

        with open(block_until(open_once_the_node_reads), "wb"):
            with Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as client:
                client.put("key", "value")
            processes.send_signal(cluster.process(1), signal.SIGTERM)
            block_until(lambda: not cluster.is_alive(1))
