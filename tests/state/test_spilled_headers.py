"""A store whose key index has its headers on disk, compared with an ordinary one."""

import sqlite3
from contextlib import closing
from random import Random

from kvproto.etcd.rpc_pb2 import DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest

from kvstore.state import Store
from kvstore.state.mvcc.spilled_headers import SpilledHeaders
from tests.state.helpers import new_store, run


def test_results_and_state_hash_are_the_same(store):
    rng, spilled = Random(1), new_store()
    for _ in range(4):  # each pass loads the index anew
        with closing(sqlite3.connect(":memory:")) as scratch:
            spilled = Store(spilled._connection, spilled_headers=SpilledHeaders(scratch, buffered_max=3))
            for _ in range(150):
                key, lease = bytes([rng.randrange(1, 30)]), rng.randrange(1, 3)
                commands = [
                    PutRequest(key=key, value=rng.randbytes(3), prev_kv=True),
                    PutRequest(key=key, lease=lease),
                    DeleteRangeRequest(key=key, range_end=bytes([key[0] + 2]), prev_kv=True),
                    LeaseGrantRequest(ID=lease, TTL=5),
                    LeaseRevokeRequest(ID=lease),
                ]
                (command,) = rng.choices(commands, weights=[8, 4, 2, 2, 1])
                assert run(spilled, command) == run(store, command)
            everything = RangeRequest(key=b"\0", range_end=b"\0")
            assert spilled.range(everything) == store.range(everything)
            assert spilled.state_hash == store.state_hash
            assert spilled.key_index.memory_bytes == store.key_index.memory_bytes
