"""The permissions of roles, and the state of authentication."""

from dataclasses import dataclass
from typing import Literal, get_args

from kvclient.model.keys import KeyRange, Text, key_or_prefix, to_bytes

Access = Literal["read", "write", "readwrite"]
ACCESS_TYPES: tuple[Access, ...] = get_args(Access)  # in the order of etcd's `Permission.Type`


@dataclass(frozen=True, slots=True)
class AuthStatus:
    """Whether authentication is `enabled`, and a `revision` that increases with each change to users and roles."""

    enabled: bool
    revision: int


@dataclass(frozen=True, slots=True)
class Permission:
    """A role's access to a key or a range of keys.

    Attributes:
        key: The key, or the start of the range.
        range_end: The exclusive end of the range. As in etcd, an empty value means that the permission covers only
            `key`, and a single zero byte means that the range has no upper bound.
    """

    access: Access
    key: bytes
    range_end: bytes = b""


def permission_range(key: Text, range_end: Text, *, prefix: bool) -> KeyRange:
    """Return the keys that a permission covers, given the arguments of `grant_permission`."""
    if prefix and range_end:
        raise ValueError("prefix and range_end are mutually exclusive")
    if prefix:
        return key_or_prefix(key, prefix=prefix)
    start = to_bytes(key)
    if range_end and not start:
        start = b"\0"  # the lowest key, since keys cannot be empty
    return KeyRange(start, to_bytes(range_end))
