"""Operations of a recorded history, in few words."""

from kvstore.sim.linearizability import (
    CompareAndSwap,
    Delete,
    Failed,
    KeyValue,
    Operation,
    Put,
    Range,
    Response,
    Unknown,
)

__all__ = ["K", "V", "W", "cas", "delete", "failed", "get", "put", "unknown"]

K, V, W = b"k", b"v", b"w"


def put(client, at, to, value, revision, *, key=K, **more):
    return Operation(client, at, to, Put(key, value), Response(revision), **more)


def get(client, at, to, revision, *entries, key=K, range_end=b"", count=None, limit=0):
    found = tuple(KeyValue(*entry) for entry in entries)
    answer = Response(revision, found, len(found) if count is None else count)
    return Operation(client, at, to, Range(key, range_end, limit), answer)


def delete(client, at, to, revision, count, *, key=K, range_end=b"", entries=None):
    return Operation(client, at, to, Delete(key, range_end), Response(revision, entries, count))


def cas(client, at, to, revision, succeeded, *, compare="version", expected=0, value=W, entries=None):
    action = CompareAndSwap(K, compare, expected, value)
    return Operation(client, at, to, action, Response(revision, entries, succeeded=succeeded))


def unknown(client, at, action, *, to=None, **more):
    return Operation(client, at, to, action, Unknown(), **more)


def failed(client, at, to, action, **more):
    return Operation(client, at, to, action, Failed(), **more)
