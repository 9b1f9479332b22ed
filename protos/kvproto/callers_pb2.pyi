from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CallerListRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CallerListResponse(_message.Message):
    __slots__ = ("callers", "memory_max_bytes")
    CALLERS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    callers: _containers.RepeatedCompositeFieldContainer[CallerUsage]
    memory_max_bytes: int
    def __init__(self, callers: _Optional[_Iterable[_Union[CallerUsage, _Mapping]]] = ..., memory_max_bytes: _Optional[int] = ...) -> None: ...

class CallerUsage(_message.Message):
    __slots__ = ("name", "kind", "connections", "used_s", "waited_s", "held_bytes", "cut_offs", "is_slowed", "number")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    USED_S_FIELD_NUMBER: _ClassVar[int]
    WAITED_S_FIELD_NUMBER: _ClassVar[int]
    HELD_BYTES_FIELD_NUMBER: _ClassVar[int]
    CUT_OFFS_FIELD_NUMBER: _ClassVar[int]
    IS_SLOWED_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    name: str
    kind: str
    connections: int
    used_s: float
    waited_s: float
    held_bytes: int
    cut_offs: int
    is_slowed: bool
    number: int
    def __init__(self, name: _Optional[str] = ..., kind: _Optional[str] = ..., connections: _Optional[int] = ..., used_s: _Optional[float] = ..., waited_s: _Optional[float] = ..., held_bytes: _Optional[int] = ..., cut_offs: _Optional[int] = ..., is_slowed: bool = ..., number: _Optional[int] = ...) -> None: ...
