from kvproto.etcd import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class KeyChange(_message.Message):
    __slots__ = ("key", "revision")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    revision: int
    def __init__(self, key: _Optional[bytes] = ..., revision: _Optional[int] = ...) -> None: ...

class StampListRequest(_message.Message):
    __slots__ = ("changes", "serializable")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    SERIALIZABLE_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[KeyChange]
    serializable: bool
    def __init__(self, changes: _Optional[_Iterable[_Union[KeyChange, _Mapping]]] = ..., serializable: bool = ...) -> None: ...

class Stamp(_message.Message):
    __slots__ = ("time_ms", "author")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    AUTHOR_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    author: str
    def __init__(self, time_ms: _Optional[int] = ..., author: _Optional[str] = ...) -> None: ...

class StampListResponse(_message.Message):
    __slots__ = ("header", "stamps")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    STAMPS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    stamps: _containers.RepeatedCompositeFieldContainer[Stamp]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., stamps: _Optional[_Iterable[_Union[Stamp, _Mapping]]] = ...) -> None: ...

class RevisionAtRequest(_message.Message):
    __slots__ = ("time_ms", "is_relative")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    IS_RELATIVE_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    is_relative: bool
    def __init__(self, time_ms: _Optional[int] = ..., is_relative: bool = ...) -> None: ...

class RevisionAtResponse(_message.Message):
    __slots__ = ("header", "revision", "time_ms", "oldest_revision", "oldest_time_ms", "now_ms")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_REVISION_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    revision: int
    time_ms: int
    oldest_revision: int
    oldest_time_ms: int
    now_ms: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., revision: _Optional[int] = ..., time_ms: _Optional[int] = ..., oldest_revision: _Optional[int] = ..., oldest_time_ms: _Optional[int] = ..., now_ms: _Optional[int] = ...) -> None: ...

class UsageRequest(_message.Message):
    __slots__ = ("prefix",)
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    def __init__(self, prefix: _Optional[bytes] = ...) -> None: ...

class PrefixUsage(_message.Message):
    __slots__ = ("prefix", "keys", "live_bytes", "history_bytes")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LIVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    keys: int
    live_bytes: int
    history_bytes: int
    def __init__(self, prefix: _Optional[bytes] = ..., keys: _Optional[int] = ..., live_bytes: _Optional[int] = ..., history_bytes: _Optional[int] = ...) -> None: ...

class UsageResponse(_message.Message):
    __slots__ = ("header", "prefixes")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    prefixes: _containers.RepeatedCompositeFieldContainer[PrefixUsage]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., prefixes: _Optional[_Iterable[_Union[PrefixUsage, _Mapping]]] = ...) -> None: ...
