"""How a node's log comes into the world, and whose it is.

A birth is where neither database nor high-water file knows of anybody (L11). It comes in three durable steps: the
database with incarnation 0, the high-water file, incarnation 1. A crash between them leaves a birth to be finished:
nothing was said in this identity's name before the log was open.
"""

import secrets
import sqlite3
import time
from pathlib import Path

from kvstore.paxos.types import NodeId
from kvstore.storage import schema
from kvstore.storage.anew import meta_left_in
from kvstore.storage.chain import genesis
from kvstore.storage.contents import Contents
from kvstore.storage.directory import DataDirectory, sync_directory
from kvstore.storage.errors import MixedFiles, WrongNode
from kvstore.storage.high_water import HighWaterFile, Mark
from kvstore.storage.meta import Meta, read_meta, write_anchor, write_identity
from kvstore.storage.port import BIRTH_ID_BYTES, BIRTH_TIME_BYTES, Identity
from kvstore.storage.recovery import prove_both

__all__ = ["finish_birth", "read_or_bear", "refuse_mixed_files", "refuse_other_node"]


def refuse_other_node(data: DataDirectory, mark: Mark | None, node_id: NodeId) -> None:
    """Before anything is touched. Raises WrongNode, or MixedFiles."""
    if mark is not None and mark.node_id != node_id:
        meta = meta_left_in(data.database, leave_no_trace=True)
        if meta is not None:
            refuse_mixed_files(data.path, mark, meta.identity)
        raise WrongNode(data.path, stored=mark.node_id, given=node_id)


def refuse_mixed_files(directory: Path, mark: Mark | None, stored: Identity) -> None:
    """Each of the two is sound, but they are not of one node. Raises MixedFiles."""
    owners = [f"node {one.node_id} (birth {one.birth_id.hex()})" for one in (stored, mark) if one is not None]
    if len({*owners}) > 1:
        raise MixedFiles(directory, in_database=owners[0], in_file=owners[1])


def read_or_bear(connection: sqlite3.Connection, data: DataDirectory, mark: Mark | None, node_id: NodeId) -> Meta:
    """What the database says, after the first step of a birth where there is nobody yet. Raises Amnesia."""
    new = schema.is_new(connection)
    if new and mark is None:
        identity = Identity(node_id=node_id, birth_id=_new_birth_id(), incarnation=0)
        connection.execute("BEGIN IMMEDIATE")
        schema.migrate(connection)
        write_identity(connection, identity)
        write_anchor(connection, genesis(node_id=node_id, birth_id=identity.birth_id))
        connection.execute("COMMIT")
        sync_directory(data.path)
    meta = None if new and mark is not None else read_meta(connection)
    return prove_both(meta, mark, witness=data.high_water)


def _new_birth_id() -> bytes:
    now_ms = time.time_ns() // 1_000_000
    return now_ms.to_bytes(BIRTH_TIME_BYTES, "big") + secrets.token_bytes(BIRTH_ID_BYTES - BIRTH_TIME_BYTES)


def finish_birth(data: DataDirectory, meta: Meta) -> Mark:
    mark = Contents(meta.anchor).mark(meta.identity)
    HighWaterFile.create(data.high_water, mark)
    return mark
