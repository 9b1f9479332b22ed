"""A node with a corrupt state.db stops serving, raises the CORRUPT alarm and rebuilds the database."""

import json
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest
from kvproto.etcd.rpc_pb2 import CORRUPT, AlarmRequest

from kvstore.replica.storage.corruption import CHECK_INTERVAL_SLOTS
from kvstore.state.database.schema import read_progress, write_progress
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.acceptor_log.helpers import flip_bit
from tests.e2e.clusters import (
    TEST_KEY_COUNT,
    connect,
    followers_of,
    kv_admin,
    peers_of,
    read_local_test_keys,
    run_cluster,
    set_test_keys_to,
    wait_for_output,
)
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

# A node verifies state.db after a crash. This server blocks in that step while its data directory has a "hold" file.
DELAYED_VERIFY_SERVER = (sys.executable, str(Path(__file__).with_name("delayed_verify_server.py")))


def wait_for_value(cluster: LocalCluster, node_id: int, value: int) -> None:
    block_until(lambda: list(read_local_test_keys(cluster, node_id).values()) == [b"%d" % value] * TEST_KEY_COUNT)


def alarm_actions(cluster: LocalCluster, victim: int) -> list[int]:
    """Return the actions on `victim`'s CORRUPT alarm, as recorded in a peer's acceptor log."""
    peer_dir = cluster.node_dir(peers_of(cluster, victim)[0])
    records = map(json.loads, kv_admin("dump-log", peer_dir, "-o", "json").splitlines())
    alarms = (command["alarm"] for record in records for command in record.get("commands", ()) if "alarm" in command)
    return [alarm["action"] for alarm in alarms if (alarm.get("memberID"), alarm.get("alarm")) == (victim, CORRUPT)]


def check_rebuilt(cluster: LocalCluster, victim: int, *, value: int) -> None:
    wait_for_output(cluster, victim, "state database is corrupt")
    block_until(lambda: alarm_actions(cluster, victim)[-1:] == [AlarmRequest.DEACTIVATE])
    assert alarm_actions(cluster, victim)[0] == AlarmRequest.ACTIVATE
    wait_for_value(cluster, victim, value)
    assert cluster.is_alive(victim)


@pytest.mark.smoke("corrupt state")
def test_flipped_value_is_repaired_from_snapshot(short_log_retention_cluster: LocalCluster) -> None:
    cluster = short_log_retention_cluster
    # Write each value in turn. This cluster retains so little of its log that a rebuild then needs a snapshot.
    set_test_keys_to(cluster, *range(6))
    victim = followers_of(cluster)[0]
    wait_for_value(cluster, victim, 5)
    cluster.terminate(victim)
    state = cluster.node_dir(victim) / "state.db"
    # 0x10 is the protobuf tag that follows the key in a stored KeyValue.
    flip_bit(state, state.read_bytes().rindex(b"key/25\x10") + len(b"key/25"))
    cluster.restart(victim)
    check_rebuilt(cluster, victim, value=5)


def test_leader_with_minority_state_hash_is_rebuilt(cluster: LocalCluster) -> None:
    """All checksums stay valid, so only comparing state hashes between nodes reveals the corruption."""
    set_test_keys_to(cluster, 0)
    victim = cluster.wait_settled()
    cluster.terminate(victim)
    with closing(sqlite3.connect(cluster.node_dir(victim) / "state.db")) as connection, connection:
        progress = read_progress(connection)  # the row that records how much of the log has been applied
        write_progress(connection, progress._replace(state_hash=progress.state_hash[::-1]))
    cluster.restart(victim)
    cluster.wait_settled(victim)
    with connect(cluster, cluster.wait_settled()) as client:
        client.maintenance.move_leader(victim)
    # Each value takes one log entry per test key. Write enough values to reach the next comparison of hashes.
    values = range(1, 1 + CHECK_INTERVAL_SLOTS // TEST_KEY_COUNT)
    set_test_keys_to(cluster, *values)
    check_rebuilt(cluster, victim, value=values[-1])


def count_rows(state: Path) -> int:
    with closing(sqlite3.connect(state)) as connection:
        return int(connection.execute("SELECT count(*) FROM revisions").fetchone()[0])


def test_clients_fail_over_during_verification(tmp_path: Path) -> None:
    """A node has a lease with a wrong checksum. Clients try that node first, and are served by the others."""
    with run_cluster(tmp_path / "cluster", server_command=DELAYED_VERIFY_SERVER) as cluster:
        set_test_keys_to(cluster, 0)
        expected = [b"0"] * TEST_KEY_COUNT
        victim = followers_of(cluster)[0]
        state = cluster.node_dir(victim) / "state.db"
        block_until(lambda: count_rows(state) == TEST_KEY_COUNT)
        cluster.kill(victim)
        with closing(sqlite3.connect(state)) as connection:
            connection.execute("INSERT INTO leases VALUES (1, 60, 0, 0)")  # the last column is the checksum
            connection.commit()
        hold = state.with_name("hold")
        hold.touch()

        cluster.restart(victim)
        wait_for_output(cluster, victim, "verifying state.db")
        for exactly_once in (True, False):  # kvstore's stream of batched calls, then etcd's unary RPCs
            with connect(cluster, victim, *peers_of(cluster, victim), exactly_once=exactly_once) as client:
                client.put("key/0", "0")
                assert [kv.value for kv in client.get("key/", prefix=True, serializable=True)] == expected
                assert [kv.value for kv in client.get("key/", prefix=True)] == expected
        hold.unlink()

        check_rebuilt(cluster, victim, value=0)
