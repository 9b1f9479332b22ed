"""The acceptor log's metadata, stored as checksummed JSON rows in the `meta` table.

The `write_*` functions run inside the caller's transaction. `read_meta` scans the whole table, so that a damaged
SQLite index cannot hide a row.
"""

import json
import sqlite3
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from kvstore.acceptor_log.errors import CorruptMeta
from kvstore.acceptor_log.records import TruncatedPrefix, configuration_from_json, configuration_to_json, empty_prefix
from kvstore.acceptor_log.types import ClusterInfo, Identity, ReplacedLog
from kvstore.paxos.types import AcceptorId, Ballot, NodeId, Slot

# The names of the rows in the `meta` table.
_IDENTITY = "identity"
_TRUNCATED_PREFIX = "truncated_prefix"
_CLUSTER_INFO = "cluster_info"
_PEERS = "peer_log_sequences"
_REPLACED_LOG = "replaced_log"


@dataclass(frozen=True, slots=True, kw_only=True)
class LogMetadata:
    """All metadata of a log.

    Attributes:
        identity: The node, storage id and cluster that the log belongs to. `identity.incarnation` is 0 until the log
            has been opened successfully for the first time.
        truncated_prefix: A summary of the records that truncation has deleted.
        cluster_info: The cluster's settings and members, or None until the node belongs to a cluster.
        peer_log_sequences: The highest record number that each peer has reported for its own log. A peer that later
            reports a lower number has lost data.
        replaced_log: The ids and peer addresses saved from the corrupt log that this log replaces, if any.
    """

    identity: Identity
    truncated_prefix: TruncatedPrefix
    cluster_info: ClusterInfo | None
    peer_log_sequences: dict[AcceptorId, int]
    replaced_log: ReplacedLog | None = None

    @classmethod
    def of_new_log(cls, node_id: NodeId, *, storage_id: bytes) -> Self:
        """Return the metadata of an empty log that has never been opened."""
        return cls(
            identity=Identity(node_id=node_id, storage_id=storage_id, incarnation=0),
            truncated_prefix=empty_prefix(node_id=node_id, storage_id=storage_id),
            cluster_info=None,
            peer_log_sequences={},
        )


def read_meta(connection: sqlite3.Connection) -> LogMetadata | None:
    """Return the metadata, or None if the log has no identity. Raise `CorruptMeta` if a row fails verification."""
    rows: dict[str, Any] = {}
    for name, value, checksum in connection.execute("SELECT name, value, checksum FROM meta").fetchall():
        computed = _checksum(str(name), str(value))
        if computed != checksum:
            raise CorruptMeta(str(name), reason=f"stored checksum {checksum}, computed {computed}")
        rows[name] = json.loads(value)
    if _IDENTITY not in rows:
        return None
    if _TRUNCATED_PREFIX not in rows:
        raise CorruptMeta(_TRUNCATED_PREFIX, reason="the row is missing")

    cluster_info = _decode_cluster_info(rows[_CLUSTER_INFO]) if _CLUSTER_INFO in rows else None
    identity = rows[_IDENTITY]
    return LogMetadata(
        identity=Identity(
            node_id=NodeId(identity["node_id"]),
            storage_id=bytes.fromhex(identity["storage_id"]),
            incarnation=identity["incarnation"],
            cluster_id=cluster_info.cluster_id if cluster_info else None,
        ),
        truncated_prefix=_decode_truncated_prefix(rows[_TRUNCATED_PREFIX]),
        cluster_info=cluster_info,
        peer_log_sequences={AcceptorId(int(node)): sequence for node, sequence in rows.get(_PEERS, {}).items()},
        replaced_log=_decode_replaced_log(rows[_REPLACED_LOG]) if _REPLACED_LOG in rows else None,
    )


def write_identity(connection: sqlite3.Connection, identity: Identity) -> None:
    """Store the identity, except for the cluster id, which `write_cluster_info` stores."""
    fields = {"node_id": identity.node_id, "storage_id": identity.storage_id.hex(), "incarnation": identity.incarnation}
    _write(connection, _IDENTITY, fields)


def write_truncated_prefix(connection: sqlite3.Connection, truncated_prefix: TruncatedPrefix) -> None:
    """Store the summary of the log's truncated prefix."""
    fields = {
        "sequence": truncated_prefix.sequence,
        "chain_hash": truncated_prefix.chain_hash.hex(),
        "promised": truncated_prefix.promised,
        "first_slot": truncated_prefix.first_slot,
    }
    _write(connection, _TRUNCATED_PREFIX, fields)


def write_cluster_info(connection: sqlite3.Connection, cluster_info: ClusterInfo) -> None:
    """Store the cluster's initial settings and members, and its latest known membership."""
    latest = cluster_info.latest_configuration
    fields = {
        "cluster_id": cluster_info.cluster_id.hex(),
        "storage_ids": {str(node): storage_id.hex() for node, storage_id in cluster_info.storage_ids.items()},
        "peers": {str(node): address for node, address in cluster_info.peers.items()},
        "reconfig_delay_slots": cluster_info.reconfig_delay_slots,  # slots until a membership change takes effect
        "version": cluster_info.version,  # the cluster version at bootstrap
        "generation": cluster_info.generation,  # how many times this node's log has been replaced
        "latest_configuration": None if latest is None else configuration_to_json(latest),
    }
    _write(connection, _CLUSTER_INFO, fields)


def write_peer_log_sequences(connection: sqlite3.Connection, sequences: Mapping[AcceptorId, int]) -> None:
    """Store the highest record number that each peer has reported for its own log."""
    _write(connection, _PEERS, {str(node): sequence for node, sequence in sequences.items()})


def write_replaced_log(connection: sqlite3.Connection, replaced_log: ReplacedLog) -> None:
    """Store the ids and peer addresses saved from the corrupt log that this log replaces."""
    fields = {
        "storage_ids": [storage_id.hex() for storage_id in replaced_log.storage_ids],
        "cluster_id": replaced_log.cluster_id.hex(),
        "addresses": replaced_log.addresses,  # the members' peer addresses
        "was_member": replaced_log.was_member,  # whether the node had finished bootstrapping or joining
    }
    _write(connection, _REPLACED_LOG, fields)


def _decode_truncated_prefix(fields: dict[str, Any]) -> TruncatedPrefix:
    promised_round, promised_acceptor = fields["promised"]
    return TruncatedPrefix(
        sequence=fields["sequence"],
        chain_hash=bytes.fromhex(fields["chain_hash"]),
        promised=Ballot(promised_round, AcceptorId(promised_acceptor)),
        first_slot=Slot(fields["first_slot"]),
    )


def _decode_replaced_log(fields: dict[str, Any]) -> ReplacedLog:
    return ReplacedLog(
        storage_ids=tuple(map(bytes.fromhex, fields["storage_ids"])),
        cluster_id=bytes.fromhex(fields["cluster_id"]),
        addresses=tuple(fields["addresses"]),
        was_member=fields["was_member"],
    )


def _decode_cluster_info(fields: dict[str, Any]) -> ClusterInfo:
    latest = fields["latest_configuration"]
    return ClusterInfo(
        cluster_id=bytes.fromhex(fields["cluster_id"]),
        storage_ids={
            NodeId(int(node)): bytes.fromhex(storage_id) for node, storage_id in fields["storage_ids"].items()
        },
        peers={NodeId(int(node)): address for node, address in fields["peers"].items()},
        reconfig_delay_slots=fields["reconfig_delay_slots"],
        version=fields["version"],
        generation=fields["generation"],
        latest_configuration=None if latest is None else configuration_from_json(latest),
    )


def _write(connection: sqlite3.Connection, name: str, fields: dict[str, Any]) -> None:
    """Insert or replace the row `name`, with `fields` as its JSON value."""
    value = json.dumps(fields, separators=(",", ":"))
    connection.execute(
        "INSERT OR REPLACE INTO meta (name, value, checksum) VALUES (?, ?, ?)", (name, value, _checksum(name, value))
    )


def _checksum(name: str, value: str) -> int:
    return zlib.crc32(f"{name}\0{value}".encode())
