"""A node whose state is wrong answers nobody from it, says so to all, and gets a right one by itself."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from kvclient import Client, KvError
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmRequest

from kvstore.devcluster.cluster import LocalCluster
from kvstore.replica.corruption import CHECK_INTERVAL_SLOTS
from kvstore.state.schema import read_progress, write_progress
from tests.e2e.clusters import FULL_LOG, is_responding, followers_of, installed, leader_of, run_cluster
from tests.e2e.test_snapshots import SHORT_LOG, write
from tests.storage.helpers import flip, hide_rows
from tests.waiting import WAIT_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KEYS = 50
ROUNDS = 6
SLOW_TO_VERIFY = (sys.executable, str(Path(__file__).with_name("slow_to_verify.py")))


def values(cluster: LocalCluster, node_id: int) -> list[bytes]:
    """What the node's own state answers; nothing while it does not."""
    if not is_responding(cluster.endpoint(node_id)):
        return []
    try:
        with Client(cluster.endpoint(node_id), timeout=2) as client:
            return [kv.value for kv in client.get_prefix("key/", serializable=True)]
    except KvError:
        return []


def told_of(victim: int, by: LocalCluster, *, reader: int) -> list[str]:
    """What became of the alarm CORRUPT of ``hurt``, by the log of ``reader``."""
    command = [installed("kv-admin"), "dump-log", str(by.node_dir(reader)), "-o", "json"]
    records = map(json.loads, subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines())
    alarms = (command["alarm"] for record in records for command in record.get("commands", ()) if "alarm" in command)
    named = {AlarmRequest.ACTIVATE: "raised", AlarmRequest.DEACTIVATE: "ended"}
    return [named[alarm["action"]] for alarm in alarms if alarm == {**alarm, "memberID": victim, "alarm": CORRUPT}]


def check_rebuilt(cluster: LocalCluster, victim: int, expected: list[bytes]) -> None:
    """By itself: the alarm was raised, it has ended, and the node answers from a state like that of the others."""
    other = next(node_id for node_id in cluster.node_ids if node_id != victim)
    until_blocking(lambda: told_of(victim, cluster, reader=other)[-1:] == ["ended"])
    assert told_of(victim, cluster, reader=other)[0] == "raised"
    until_blocking(lambda: values(cluster, victim) == expected)
    assert "state database is corrupt" in cluster.log_path(victim).read_text()
    assert cluster.is_alive(victim)


def test_a_flipped_bit_in_a_value_is_found_and_mended(tmp_path: Path) -> None:
    """In the newest value of a key, in a log that was cut: only another node has it."""
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        for round_ in range(ROUNDS):
            write(cluster, keys=KEYS, round_=round_)
        victim = followers_of(cluster)[0]
        expected = [str(ROUNDS - 1).encode()] * KEYS
        until_blocking(lambda: values(cluster, victim) == expected)
        cluster.terminate(victim)
        state = cluster.node_dir(victim) / "state.db"
        flip(state, state.read_bytes().rindex(b"key/25") + len(b"key/25"))
        cluster.restart(victim)
        check_rebuilt(cluster, victim, expected)


def test_a_leader_that_is_outvoted_heals_while_the_others_go_on(tmp_path: Path) -> None:
    """Its state has everything that it should have, but did not come about as that of the others did."""
    with run_cluster(tmp_path / "cluster", flags=FULL_LOG) as cluster:
        write(cluster, keys=KEYS, round_=0)
        victim = leader_of(cluster)
        cluster.terminate(victim)
        with closing(sqlite3.connect(cluster.node_dir(victim) / "state.db")) as connection, connection:
            progress = read_progress(connection)
            write_progress(connection, progress._replace(state_hash=progress.state_hash[::-1]))
        cluster.restart(victim)
        cluster.wait_serving(victim, timeout_s=WAIT_S)
        with Client(cluster.endpoint(leader_of(cluster)), timeout=WAIT_S) as client:
            client.maintenance.move_leader(victim)
        for round_ in range(1, 1 + CHECK_INTERVAL_SLOTS // KEYS):
            write(cluster, keys=KEYS, round_=round_)
        check_rebuilt(cluster, victim, [str(round_).encode()] * KEYS)


def count_rows(state: Path) -> int:
    with closing(sqlite3.connect(state)) as connection:
        return int(connection.execute("SELECT count(*) FROM revisions").fetchone()[0])


def test_clients_fail_over_while_a_crashed_node_verifies_its_state(tmp_path: Path) -> None:
    """A damaged page hides rows. Clients try that node first, and still see every row."""
    with run_cluster(tmp_path / "cluster", server_command=SLOW_TO_VERIFY) as cluster:
        write(cluster, keys=KEYS, round_=0)
        expected = [b"0"] * KEYS
        victim = followers_of(cluster)[0]
        state = cluster.node_dir(victim) / "state.db"
        until_blocking(lambda: count_rows(state) == KEYS)
        cluster.kill(victim)
        with closing(sqlite3.connect(state)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        hide_rows(state)
        hold = state.with_name("hold")
        hold.touch()

        cluster.restart(victim)
        until_blocking(lambda: "verifying state.db" in cluster.log_path(victim).read_text())
        endpoints = ",".join(cluster.endpoint(node_id) for node_id in (victim, *set(cluster.node_ids) - {victim}))
        for pipelined in (True, False):
            with Client(endpoints, timeout=WAIT_S, pipelined=pipelined) as client:
                client.put("key/0", "0")
                assert [kv.value for kv in client.get_prefix("key/", serializable=True)] == expected
                assert [kv.value for kv in client.get_prefix("key/")] == expected
        hold.unlink()

        check_rebuilt(cluster, victim, expected)
