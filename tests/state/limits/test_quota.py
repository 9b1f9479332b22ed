"""Commands that are sure to be refused for lack of room enter the log without their values."""

import pytest
from kvproto.command_pb2 import PutBatch

from kvstore.state.limits.quota import added_bytes, drop_values
from tests.state.helpers import delete, entry, new_store, put, txn

VALUE = b"a large value"


@pytest.mark.parametrize(
    "command",
    [
        put(b"key", VALUE),
        PutBatch(keys=[b"key", b"other"], values=[VALUE, VALUE]),
        txn(success=[delete(b"old"), put(b"key", VALUE)], failure=[txn(success=[put(b"key", VALUE)])]),
    ],
    ids=["put", "put batch", "nested transaction"],
)
def test_command_without_its_values_still_needs_room(command):
    drop_values(refused := entry(command))
    assert VALUE not in refused.SerializeToString()
    assert added_bytes(refused, new_store().key_index) > 0
