"""Counters: keys whose value is a signed 64-bit integer in decimal text, which the state machine adds to.

An increment is an operation of a transaction (`IncrementOp`), or a command of its own (`Increment`), which can also
give a new counter a lease. A client's command has one delta. Stored logs and archives may hold up to 512 in one.
"""

import re
from typing import Final

from kvproto.command_pb2 import Increment, IncrementResponse
from kvproto.etcd.rpc_pb2 import IncrementOp, IncrementResult

from kvstore.state.draft import Draft
from kvstore.state.errors import CounterOverflow, DuplicateKey, KeyNotProvided, NotAnInteger
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.operations.base import Access, Extension, NewRow

_VALUES: Final = range(-(2**63), 2**63)
_DECIMAL: Final = re.compile(rb"-?[0-9]{1,19}")
_DECIMAL_BYTES_MAX: Final = 20


class IncrementRules(Extension[IncrementOp, IncrementResult]):
    """Adds to a counter, which keeps its lease. `check` and `access` also serve for the command."""

    def required_version(self, request: IncrementOp) -> int:
        return 0

    def check(self, request: IncrementOp | Increment) -> None:
        if not request.key:
            raise KeyNotProvided

    def access(self, request: IncrementOp | Increment) -> Access:
        return Access(request.key, b"", reads=True, writes=True)  # the response reveals the value

    def plan(self, draft: Draft, request: IncrementOp) -> IncrementResult:
        if request.key in draft.writes:
            raise DuplicateKey  # as for two puts
        value = _read(draft.keyspace, request.key) + request.delta
        if value not in _VALUES:
            raise CounterOverflow
        draft.set(request.key, b"%d" % value, draft.lease(request.key))
        return IncrementResult(value=value)

    def new_rows(self, index: KeyIndex, request: IncrementOp) -> list[NewRow]:
        return [NewRow(request.key, 0)]

    def drop_values(self, request: IncrementOp) -> None:
        pass

    def read_bytes(self, index: KeyIndex, request: IncrementOp) -> int:
        return 0  # a value that is too long for a counter is not read

    def returned_bytes(self, response: IncrementResult) -> int:
        return 0


RULES: Final = IncrementRules()


def execute_increment(keyspace: Keyspace, request: Increment) -> IncrementResponse:
    """Apply the command, or raise `RequestRejected` without writing."""
    RULES.check(request)
    key = request.key
    value = _read(keyspace, key)
    header = keyspace.live_header(key)
    lease = header.lease if header else 0
    if header is None and request.HasField("lease_if_missing"):
        lease = keyspace.leases.grant(request.lease_if_missing.ID, request.lease_if_missing.TTL).id
    response, texts = IncrementResponse(), []
    for index, delta in enumerate(request.deltas):
        if value + delta in _VALUES:
            value += delta
            texts.append(b"%d" % value)
        else:
            response.overflowed.append(index)
        response.values.append(value)
    if texts:
        keyspace.put_each([key] * len(texts), texts, [lease] * len(texts))
    response.header.revision = keyspace.revision
    return response


def new_rows_of_increment(request: Increment) -> list[NewRow]:
    """Estimate what the command counts against the quota."""
    rows = [NewRow(request.key, 0)] * len(request.deltas)
    if request.HasField("lease_if_missing"):
        rows.append(NewRow(b"", 0))
    return rows


def cut_increment(request: Increment, text: bytes, revisions: int) -> None:
    """Drop the deltas that follow the first `revisions` writes to a counter whose value is `text`, empty if missing.

    A delta that overflows writes nothing.
    """
    value = int(text) if _DECIMAL.fullmatch(text) else 0
    for index, delta in enumerate(request.deltas):
        if not revisions:
            del request.deltas[index:]
            return
        if value + delta in _VALUES:
            value, revisions = value + delta, revisions - 1


def _read(keyspace: Keyspace, key: bytes) -> int:
    """Return a counter's value, or raise `NotAnInteger`."""
    if (header := keyspace.live_header(key)) is None:
        return 0
    text = keyspace.value(header) if header.value_length <= _DECIMAL_BYTES_MAX else b""
    if not _DECIMAL.fullmatch(text) or int(text) not in _VALUES:
        raise NotAnInteger
    return int(text)
