"""What a node's log holds beyond its state, applied to a copy of that state: for the last resort alone.

A state is committed some times a second, the log with each write; so a node that died has voted for more than its state
shows. While a quorum lives, only that may say what of it was chosen. Where none is left it is the best there is: it has
every write that was acknowledged with this node's vote, and may have some that nobody was told of.
"""

import sqlite3
from pathlib import Path

from kvstore.mvcc import Store, open_state
from kvstore.mvcc.commands import decode_batch
from kvstore.paxos.types import Application, Configuration
from kvstore.storage.codec import decode_value, encode_value

__all__ = ["replay"]


def replay(log: sqlite3.Connection, state: Path) -> int:
    """Applies the newest record of each slot from the state's end on, up to the first slot without one.

    Returns how many slots that were. Nobody else has ``state`` open.
    """
    store = Store(open_state(state))
    first = store.applied_end
    found = dict(log.execute("SELECT slot, value FROM records WHERE slot >= ? ORDER BY sequence", (first,)))
    store.begin()
    while (encoded := found.get(store.applied_end)) is not None:
        value = decode_value(encoded)
        batch = decode_batch(value.data) if isinstance(value, Application) else None
        configuration = encode_value(value) if isinstance(value, Configuration) else None
        store.apply(store.applied_end, batch, configuration=configuration)
    store.end_turn()
    is_whole = store.detach()
    assert is_whole, "somebody else reads a copy that nobody knows of"
    return store.applied_end - first
