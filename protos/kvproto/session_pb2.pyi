from kvproto import command_pb2 as _command_pb2
from kvproto.etcd import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClientBatch(_message.Message):
    __slots__ = ("open", "entries", "reads", "acknowledged_below", "gets", "first_new_sequence")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_BELOW_FIELD_NUMBER: _ClassVar[int]
    GETS_FIELD_NUMBER: _ClassVar[int]
    FIRST_NEW_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    open: Open
    entries: _containers.RepeatedCompositeFieldContainer[_command_pb2.Entry]
    reads: _containers.RepeatedCompositeFieldContainer[Read]
    acknowledged_below: int
    gets: Gets
    first_new_sequence: int
    def __init__(self, open: _Optional[_Union[Open, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[_command_pb2.Entry, _Mapping]]] = ..., reads: _Optional[_Iterable[_Union[Read, _Mapping]]] = ..., acknowledged_below: _Optional[int] = ..., gets: _Optional[_Union[Gets, _Mapping]] = ..., first_new_sequence: _Optional[int] = ...) -> None: ...

class Open(_message.Message):
    __slots__ = ("session", "token", "cluster_id", "is_transient")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    IS_TRANSIENT_FIELD_NUMBER: _ClassVar[int]
    session: int
    token: bytes
    cluster_id: int
    is_transient: bool
    def __init__(self, session: _Optional[int] = ..., token: _Optional[bytes] = ..., cluster_id: _Optional[int] = ..., is_transient: bool = ...) -> None: ...

class Read(_message.Message):
    __slots__ = ("read_id", "range", "txn")
    READ_ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    read_id: int
    range: _rpc_pb2.RangeRequest
    txn: _rpc_pb2.TxnRequest
    def __init__(self, read_id: _Optional[int] = ..., range: _Optional[_Union[_rpc_pb2.RangeRequest, _Mapping]] = ..., txn: _Optional[_Union[_rpc_pb2.TxnRequest, _Mapping]] = ...) -> None: ...

class Gets(_message.Message):
    __slots__ = ("read_ids", "keys")
    READ_IDS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    read_ids: _containers.RepeatedScalarFieldContainer[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, read_ids: _Optional[_Iterable[int]] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ServerBatch(_message.Message):
    __slots__ = ("opened", "put_sequences", "put_revisions", "put_counts", "writes", "reads", "leader", "header", "get_results")
    OPENED_FIELD_NUMBER: _ClassVar[int]
    PUT_SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    PUT_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    PUT_COUNTS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    GET_RESULTS_FIELD_NUMBER: _ClassVar[int]
    opened: Opened
    put_sequences: _containers.RepeatedScalarFieldContainer[int]
    put_revisions: _containers.RepeatedScalarFieldContainer[int]
    put_counts: _containers.RepeatedScalarFieldContainer[int]
    writes: _containers.RepeatedCompositeFieldContainer[WriteResponse]
    reads: _containers.RepeatedCompositeFieldContainer[ReadResponse]
    leader: Leader
    header: _rpc_pb2.ResponseHeader
    get_results: GetResults
    def __init__(self, opened: _Optional[_Union[Opened, _Mapping]] = ..., put_sequences: _Optional[_Iterable[int]] = ..., put_revisions: _Optional[_Iterable[int]] = ..., put_counts: _Optional[_Iterable[int]] = ..., writes: _Optional[_Iterable[_Union[WriteResponse, _Mapping]]] = ..., reads: _Optional[_Iterable[_Union[ReadResponse, _Mapping]]] = ..., leader: _Optional[_Union[Leader, _Mapping]] = ..., header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping]] = ..., get_results: _Optional[_Union[GetResults, _Mapping]] = ...) -> None: ...

class GetResults(_message.Message):
    __slots__ = ("read_ids", "values", "create_revisions", "mod_revisions", "versions", "leases")
    READ_IDS_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    read_ids: _containers.RepeatedScalarFieldContainer[int]
    values: _containers.RepeatedScalarFieldContainer[bytes]
    create_revisions: _containers.RepeatedScalarFieldContainer[int]
    mod_revisions: _containers.RepeatedScalarFieldContainer[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    leases: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, read_ids: _Optional[_Iterable[int]] = ..., values: _Optional[_Iterable[bytes]] = ..., create_revisions: _Optional[_Iterable[int]] = ..., mod_revisions: _Optional[_Iterable[int]] = ..., versions: _Optional[_Iterable[int]] = ..., leases: _Optional[_Iterable[int]] = ...) -> None: ...

class Opened(_message.Message):
    __slots__ = ("session", "requests_max", "bytes_max", "token", "round_trip_timeout_ms")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_MAX_FIELD_NUMBER: _ClassVar[int]
    BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    session: int
    requests_max: int
    bytes_max: int
    token: bytes
    round_trip_timeout_ms: int
    def __init__(self, session: _Optional[int] = ..., requests_max: _Optional[int] = ..., bytes_max: _Optional[int] = ..., token: _Optional[bytes] = ..., round_trip_timeout_ms: _Optional[int] = ...) -> None: ...

class Leader(_message.Message):
    __slots__ = ("node_id", "client_urls", "is_this_node")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_URLS_FIELD_NUMBER: _ClassVar[int]
    IS_THIS_NODE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    client_urls: _containers.RepeatedScalarFieldContainer[str]
    is_this_node: bool
    def __init__(self, node_id: _Optional[int] = ..., client_urls: _Optional[_Iterable[str]] = ..., is_this_node: bool = ...) -> None: ...

class WriteResponse(_message.Message):
    __slots__ = ("sequence", "put", "delete_range", "txn", "error", "increment", "lease_revoke")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    LEASE_REVOKE_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    put: _rpc_pb2.PutResponse
    delete_range: _rpc_pb2.DeleteRangeResponse
    txn: _rpc_pb2.TxnResponse
    error: Error
    increment: _command_pb2.IncrementResponse
    lease_revoke: _rpc_pb2.LeaseRevokeResponse
    def __init__(self, sequence: _Optional[int] = ..., put: _Optional[_Union[_rpc_pb2.PutResponse, _Mapping]] = ..., delete_range: _Optional[_Union[_rpc_pb2.DeleteRangeResponse, _Mapping]] = ..., txn: _Optional[_Union[_rpc_pb2.TxnResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ..., increment: _Optional[_Union[_command_pb2.IncrementResponse, _Mapping]] = ..., lease_revoke: _Optional[_Union[_rpc_pb2.LeaseRevokeResponse, _Mapping]] = ...) -> None: ...

class ReadResponse(_message.Message):
    __slots__ = ("read_id", "range", "txn", "error")
    READ_ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    read_id: int
    range: _rpc_pb2.RangeResponse
    txn: _rpc_pb2.TxnResponse
    error: Error
    def __init__(self, read_id: _Optional[int] = ..., range: _Optional[_Union[_rpc_pb2.RangeResponse, _Mapping]] = ..., txn: _Optional[_Union[_rpc_pb2.TxnResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "message", "session_expired", "outcome_unknown", "reason")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SESSION_EXPIRED_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    session_expired: bool
    outcome_unknown: bool
    reason: str
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., session_expired: bool = ..., outcome_unknown: bool = ..., reason: _Optional[str] = ...) -> None: ...
