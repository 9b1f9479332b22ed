"""The node's side of local reads, in which the clients of an embedded store answer gets without calling the node.

The *row table* is a table in shared memory that tells clients the newest database row of each key. To *publish* the
table is to declare it valid for the next `VALID_S` seconds. To *withdraw* it is to invalidate it for good, so that
clients send their reads to the node again.

`kvstore.embedded.local_reads` explains why such reads are safe.
"""

import asyncio
import logging
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from kvstore.api.errors import ApiError
from kvstore.server.embedding.row_table import RowTableWriter, table_name
from kvstore.server.node.node import Node
from kvstore.server.node.serving import Serving
from kvstore.system.platform import monotonic_clock

logger = logging.getLogger(__name__)

VALID_S: Final = 0.5
"""How long a published table stays valid. The node publishes it again only after a successful linearizable read."""

_INTERVAL_S: Final = 0.1  # how often the table is published
# While writes keep coming, request a checkpoint only once per this many `_INTERVAL_S` (every 2 s). A checkpoint every
# second would slow single puts by 5 %.
_INTERVALS_PER_CHECKPOINT: Final = 20
_KEYS_PER_STEP: Final = 256  # `_fill` yields to the event loop after this many keys


class RowPublisher:
    """Keeps a row table up to date with an embedded node's store."""

    def __init__(self, node: Node, serving: Serving, directory: Path) -> None:
        self._node = node
        self._serving = serving
        self._store = node.store
        self._table_name = table_name(directory.stat())
        self._table: RowTableWriter | None = None
        self._checkpointed_end = 0  # the rows below this number are known to be in the database's main file
        # Checkpoints are tracked by slot, but the table needs a row number. So `_request_checkpoint` records both the
        # current end of the slots and the current end of the rows. Once the slots below `_requested_slot_end` are
        # checkpointed, the rows below `_requested_rows_end` are in the database's main file.
        self._requested_slot_end = 0
        self._requested_rows_end = 0

        # Local reads are safe only while this node is the only member. Membership listeners run before anything is sent
        # to a new member, so the table is withdrawn before that member can take part.
        node.membership_listeners.add(self._withdraw)
        # Local reads check no permissions, so they must stop when authentication is enabled. Apply listeners run before
        # any response is sent, so the table is withdrawn before a client learns that authentication is on.
        node.add_apply_listener(self._on_applied)
        serving.listeners.add(self._on_serving_updated)

    def _on_serving_updated(self) -> None:
        if not self._serving.accepts_calls:
            self._withdraw()

    def _on_applied(self) -> None:
        if self._store.auth.is_enabled:
            self._withdraw()

    def _withdraw(self) -> None:
        if self._table is not None:
            self._table.withdraw()

    def _may_publish(self) -> bool:
        """Return whether local reads are allowed: this node is the only member, leads and serves, and auth is off."""
        replica = self._node.replica
        status = replica.status()
        configurations = [entry.configuration for entry in replica.configurations()]
        configurations.append(self._node.configuration())
        is_alone = all(configuration.members == (status.acceptor_id,) for configuration in configurations)
        is_elected = status.leader is not None  # Filling a table before the election would slow down the node's start.
        return is_alone and is_elected and self._serving.accepts_calls and not self._store.auth.is_enabled

    async def run(self) -> None:
        """Publish the table whenever local reads are allowed, until cancelled or until a table cannot be created."""
        previous_end = self._rows_end()
        try:
            for interval in count():
                if self._may_publish():
                    if self._table is None or self._table.is_withdrawn:
                        table = self._create_table()
                        if table is None:
                            return
                        await self._fill(table)

                    # Clients read only the database's main file, not its WAL. A checkpoint moves new rows to the main
                    # file, so request one when the writes pause, and occasionally while they continue.
                    have_writes_paused = self._rows_end() == previous_end
                    is_due = have_writes_paused or interval % _INTERVALS_PER_CHECKPOINT == 0
                    previous_end = self._rows_end()
                    if is_due and self._requested_rows_end < previous_end:
                        self._request_checkpoint()
                    await self._publish()
                await asyncio.sleep(_INTERVAL_S)
        finally:
            self._withdraw()

    def _rows_end(self) -> int:
        """Return the number of the newest row plus 1. Each change of a key adds one row."""
        return self._store.key_change_count + 1

    def _create_table(self) -> RowTableWriter | None:
        """Create an empty table, and have the store record each new row in it.

        Return the table, or None if shared memory is unavailable.
        """
        # A table that is full must be replaced, and the new table must be filled with all keys again. To make that
        # rare, size the first table for twice the current number of keys, and later tables for four times.
        growth = 2 if self._table is None else 4
        try:
            self._table = RowTableWriter(
                self._table_name,
                capacity=growth * self._store.key_index.key_count_with_deleted,
                txn_operations_max=self._node.limits.txn_operations_max,
            )
        except OSError as error:
            logger.info("cannot share memory with the store's users; all reads come here", extra={"reason": error})
            return None
        self._store.observe_rows(self._table.add_row)
        return self._table

    async def _fill(self, table: RowTableWriter) -> None:
        """Add the keys that were written before the table existed, while the node goes on serving."""
        for number, (key, row) in enumerate(self._store.key_index.newest_rows(), start=1):
            table.add_row(key, row)
            if number % _KEYS_PER_STEP == 0:
                if table.is_withdrawn:
                    return
                await asyncio.sleep(0)

    def _request_checkpoint(self) -> None:
        """Ask for a checkpoint of all rows written so far, unless the node is impaired."""
        if not self._node.health.impairments:  # an impaired node's disk may be slow or nearly full
            self._requested_slot_end = self._store.applied_end
            self._requested_rows_end = self._rows_end()
            self._node.inbox.post(lambda _now: self._node.replica.request_checkpoint())

    async def _publish(self) -> None:
        """Publish the table after a successful linearizable read.

        The read shows that the node is the leader, is working and has applied its log.
        """
        assert self._table is not None
        valid_until = monotonic_clock() + VALID_S
        with suppress(ApiError):
            await self._node.wait_for_read_index()
            if self._store.durable_end >= self._requested_slot_end:
                self._checkpointed_end = self._requested_rows_end
            self._table.publish(valid_until=valid_until, checkpointed_end=self._checkpointed_end)
