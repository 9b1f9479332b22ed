from kvproto.etcd import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class QueueRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    def __init__(self, name: _Optional[bytes] = ...) -> None: ...

class QueueStatsResponse(_message.Message):
    __slots__ = ("header", "now_ms", "waiting", "delayed", "taken", "failed", "oldest_age_ms", "steady_ms")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    DELAYED_FIELD_NUMBER: _ClassVar[int]
    TAKEN_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    OLDEST_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    STEADY_MS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    now_ms: int
    waiting: int
    delayed: int
    taken: int
    failed: int
    oldest_age_ms: int
    steady_ms: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., now_ms: _Optional[int] = ..., waiting: _Optional[int] = ..., delayed: _Optional[int] = ..., taken: _Optional[int] = ..., failed: _Optional[int] = ..., oldest_age_ms: _Optional[int] = ..., steady_ms: _Optional[int] = ...) -> None: ...

class QueueListRequest(_message.Message):
    __slots__ = ("name", "state", "after", "limit", "job_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    state: _rpc_pb2.QueueOp.State
    after: bytes
    limit: int
    job_id: int
    def __init__(self, name: _Optional[bytes] = ..., state: _Optional[_Union[_rpc_pb2.QueueOp.State, str]] = ..., after: _Optional[bytes] = ..., limit: _Optional[int] = ..., job_id: _Optional[int] = ...) -> None: ...

class QueueListResponse(_message.Message):
    __slots__ = ("header", "jobs", "place")
    class Job(_message.Message):
        __slots__ = ("job_id", "state", "value", "attempts", "error", "due_in_ms")
        JOB_ID_FIELD_NUMBER: _ClassVar[int]
        STATE_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
        ERROR_FIELD_NUMBER: _ClassVar[int]
        DUE_IN_MS_FIELD_NUMBER: _ClassVar[int]
        job_id: int
        state: _rpc_pb2.QueueOp.State
        value: bytes
        attempts: int
        error: bytes
        due_in_ms: int
        def __init__(self, job_id: _Optional[int] = ..., state: _Optional[_Union[_rpc_pb2.QueueOp.State, str]] = ..., value: _Optional[bytes] = ..., attempts: _Optional[int] = ..., error: _Optional[bytes] = ..., due_in_ms: _Optional[int] = ...) -> None: ...
    HEADER_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    jobs: _containers.RepeatedCompositeFieldContainer[QueueListResponse.Job]
    place: bytes
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., jobs: _Optional[_Iterable[_Union[QueueListResponse.Job, _Mapping]]] = ..., place: _Optional[bytes] = ...) -> None: ...

class QueueWaitRequest(_message.Message):
    __slots__ = ("names", "wait_ms")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[bytes]
    wait_ms: int
    def __init__(self, names: _Optional[_Iterable[bytes]] = ..., wait_ms: _Optional[int] = ...) -> None: ...

class QueueWaitResponse(_message.Message):
    __slots__ = ("header", "ready", "scheduled", "overdue")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    ready: int
    scheduled: _containers.RepeatedScalarFieldContainer[int]
    overdue: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., ready: _Optional[int] = ..., scheduled: _Optional[_Iterable[int]] = ..., overdue: _Optional[_Iterable[int]] = ...) -> None: ...
