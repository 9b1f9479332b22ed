from kvproto import command_pb2 as _command_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Channel(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CHANNEL_UNSPECIFIED: _ClassVar[Channel]
    CHANNEL_CONSENSUS: _ClassVar[Channel]
    CHANNEL_BULK: _ClassVar[Channel]
CHANNEL_UNSPECIFIED: Channel
CHANNEL_CONSENSUS: Channel
CHANNEL_BULK: Channel

class Ballot(_message.Message):
    __slots__ = ("round", "acceptor_id")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ACCEPTOR_ID_FIELD_NUMBER: _ClassVar[int]
    round: int
    acceptor_id: int
    def __init__(self, round: _Optional[int] = ..., acceptor_id: _Optional[int] = ...) -> None: ...

class Noop(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Configuration(_message.Message):
    __slots__ = ("epoch", "voters", "learners", "addresses", "storage_ids", "promoting", "leaving", "removed", "version", "change_ids")
    class AddressesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    class StorageIdsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    STORAGE_IDS_FIELD_NUMBER: _ClassVar[int]
    PROMOTING_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CHANGE_IDS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    addresses: _containers.ScalarMap[int, str]
    storage_ids: _containers.ScalarMap[int, bytes]
    promoting: _containers.RepeatedScalarFieldContainer[int]
    leaving: _containers.RepeatedScalarFieldContainer[int]
    removed: _containers.RepeatedScalarFieldContainer[int]
    version: int
    change_ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, epoch: _Optional[int] = ..., voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ..., addresses: _Optional[_Mapping[int, str]] = ..., storage_ids: _Optional[_Mapping[int, bytes]] = ..., promoting: _Optional[_Iterable[int]] = ..., leaving: _Optional[_Iterable[int]] = ..., removed: _Optional[_Iterable[int]] = ..., version: _Optional[int] = ..., change_ids: _Optional[_Iterable[str]] = ...) -> None: ...

class Value(_message.Message):
    __slots__ = ("noop", "payload", "configuration")
    NOOP_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    noop: Noop
    payload: bytes
    configuration: Configuration
    def __init__(self, noop: _Optional[_Union[Noop, _Mapping]] = ..., payload: _Optional[bytes] = ..., configuration: _Optional[_Union[Configuration, _Mapping]] = ...) -> None: ...

class AcceptedEntry(_message.Message):
    __slots__ = ("slot", "ballot", "value")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    slot: int
    ballot: Ballot
    value: Value
    def __init__(self, slot: _Optional[int] = ..., ballot: _Optional[_Union[Ballot, _Mapping]] = ..., value: _Optional[_Union[Value, _Mapping]] = ...) -> None: ...

class PreVote(_message.Message):
    __slots__ = ("pre_vote_id",)
    PRE_VOTE_ID_FIELD_NUMBER: _ClassVar[int]
    pre_vote_id: int
    def __init__(self, pre_vote_id: _Optional[int] = ...) -> None: ...

class PreVoteReply(_message.Message):
    __slots__ = ("pre_vote_id", "has_live_leader", "promised", "decided_end")
    PRE_VOTE_ID_FIELD_NUMBER: _ClassVar[int]
    HAS_LIVE_LEADER_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    DECIDED_END_FIELD_NUMBER: _ClassVar[int]
    pre_vote_id: int
    has_live_leader: bool
    promised: Ballot
    decided_end: int
    def __init__(self, pre_vote_id: _Optional[int] = ..., has_live_leader: bool = ..., promised: _Optional[_Union[Ballot, _Mapping]] = ..., decided_end: _Optional[int] = ...) -> None: ...

class Prepare(_message.Message):
    __slots__ = ("ballot", "page_start")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    PAGE_START_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    page_start: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., page_start: _Optional[int] = ...) -> None: ...

class Promise(_message.Message):
    __slots__ = ("ballot", "page_start", "accepted", "next_page_start", "decided_end", "first_slot")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    PAGE_START_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_START_FIELD_NUMBER: _ClassVar[int]
    DECIDED_END_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    page_start: int
    accepted: _containers.RepeatedCompositeFieldContainer[AcceptedEntry]
    next_page_start: int
    decided_end: int
    first_slot: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., page_start: _Optional[int] = ..., accepted: _Optional[_Iterable[_Union[AcceptedEntry, _Mapping]]] = ..., next_page_start: _Optional[int] = ..., decided_end: _Optional[int] = ..., first_slot: _Optional[int] = ...) -> None: ...

class Accept(_message.Message):
    __slots__ = ("ballot", "slot", "value", "decided_end")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    DECIDED_END_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    slot: int
    value: Value
    decided_end: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., slot: _Optional[int] = ..., value: _Optional[_Union[Value, _Mapping]] = ..., decided_end: _Optional[int] = ...) -> None: ...

class Accepted(_message.Message):
    __slots__ = ("ballot", "start", "end")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    start: int
    end: int
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class Nack(_message.Message):
    __slots__ = ("promised",)
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    promised: Ballot
    def __init__(self, promised: _Optional[_Union[Ballot, _Mapping]] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("ballot", "decided_end", "heartbeat_number", "sent_at", "round_trip_timeout_s", "context")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    DECIDED_END_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    SENT_AT_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    decided_end: int
    heartbeat_number: int
    sent_at: float
    round_trip_timeout_s: float
    context: bytes
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., decided_end: _Optional[int] = ..., heartbeat_number: _Optional[int] = ..., sent_at: _Optional[float] = ..., round_trip_timeout_s: _Optional[float] = ..., context: _Optional[bytes] = ...) -> None: ...

class HeartbeatReply(_message.Message):
    __slots__ = ("ballot", "heartbeat_number", "sent_at", "decided_end", "context", "is_syncing")
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    SENT_AT_FIELD_NUMBER: _ClassVar[int]
    DECIDED_END_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    IS_SYNCING_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    heartbeat_number: int
    sent_at: float
    decided_end: int
    context: bytes
    is_syncing: bool
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ..., heartbeat_number: _Optional[int] = ..., sent_at: _Optional[float] = ..., decided_end: _Optional[int] = ..., context: _Optional[bytes] = ..., is_syncing: bool = ...) -> None: ...

class MemberState(_message.Message):
    __slots__ = ("durable_epoch", "version", "priority", "lacks_healthy_quorum", "finalizes_upgrades", "impairments", "sync_ms", "has_watches", "is_quorum_stalled")
    DURABLE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    LACKS_HEALTHY_QUORUM_FIELD_NUMBER: _ClassVar[int]
    FINALIZES_UPGRADES_FIELD_NUMBER: _ClassVar[int]
    IMPAIRMENTS_FIELD_NUMBER: _ClassVar[int]
    SYNC_MS_FIELD_NUMBER: _ClassVar[int]
    HAS_WATCHES_FIELD_NUMBER: _ClassVar[int]
    IS_QUORUM_STALLED_FIELD_NUMBER: _ClassVar[int]
    durable_epoch: int
    version: int
    priority: int
    lacks_healthy_quorum: bool
    finalizes_upgrades: bool
    impairments: _containers.RepeatedScalarFieldContainer[int]
    sync_ms: int
    has_watches: bool
    is_quorum_stalled: bool
    def __init__(self, durable_epoch: _Optional[int] = ..., version: _Optional[int] = ..., priority: _Optional[int] = ..., lacks_healthy_quorum: bool = ..., finalizes_upgrades: bool = ..., impairments: _Optional[_Iterable[int]] = ..., sync_ms: _Optional[int] = ..., has_watches: bool = ..., is_quorum_stalled: bool = ...) -> None: ...

class Receiving(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CatchUp(_message.Message):
    __slots__ = ("page_start", "entries_max", "bytes_max")
    PAGE_START_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_MAX_FIELD_NUMBER: _ClassVar[int]
    BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    page_start: int
    entries_max: int
    bytes_max: int
    def __init__(self, page_start: _Optional[int] = ..., entries_max: _Optional[int] = ..., bytes_max: _Optional[int] = ...) -> None: ...

class DecidedEntry(_message.Message):
    __slots__ = ("slot", "ballot", "value")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    slot: int
    ballot: Ballot
    value: Value
    def __init__(self, slot: _Optional[int] = ..., ballot: _Optional[_Union[Ballot, _Mapping]] = ..., value: _Optional[_Union[Value, _Mapping]] = ...) -> None: ...

class Decided(_message.Message):
    __slots__ = ("entries", "decided_end")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    DECIDED_END_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[DecidedEntry]
    decided_end: int
    def __init__(self, entries: _Optional[_Iterable[_Union[DecidedEntry, _Mapping]]] = ..., decided_end: _Optional[int] = ...) -> None: ...

class SnapshotOffer(_message.Message):
    __slots__ = ("first_slot", "decided_end")
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    DECIDED_END_FIELD_NUMBER: _ClassVar[int]
    first_slot: int
    decided_end: int
    def __init__(self, first_slot: _Optional[int] = ..., decided_end: _Optional[int] = ...) -> None: ...

class Transfer(_message.Message):
    __slots__ = ("ballot",)
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    ballot: Ballot
    def __init__(self, ballot: _Optional[_Union[Ballot, _Mapping]] = ...) -> None: ...

class Forward(_message.Message):
    __slots__ = ("message_id", "batch")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    batch: _command_pb2.CommandBatch
    def __init__(self, message_id: _Optional[int] = ..., batch: _Optional[_Union[_command_pb2.CommandBatch, _Mapping]] = ...) -> None: ...

class ForwardRejected(_message.Message):
    __slots__ = ("message_id",)
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    def __init__(self, message_id: _Optional[int] = ...) -> None: ...

class ReadIndex(_message.Message):
    __slots__ = ("message_id", "promised")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    PROMISED_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    promised: Ballot
    def __init__(self, message_id: _Optional[int] = ..., promised: _Optional[_Union[Ballot, _Mapping]] = ...) -> None: ...

class ReadIndexReply(_message.Message):
    __slots__ = ("message_id", "confirmed", "index")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    confirmed: bool
    index: int
    def __init__(self, message_id: _Optional[int] = ..., confirmed: bool = ..., index: _Optional[int] = ...) -> None: ...

class RenewLeases(_message.Message):
    __slots__ = ("message_id", "lease_ids", "is_urgent")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    IS_URGENT_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    is_urgent: bool
    def __init__(self, message_id: _Optional[int] = ..., lease_ids: _Optional[_Iterable[int]] = ..., is_urgent: bool = ...) -> None: ...

class RenewLeasesReply(_message.Message):
    __slots__ = ("message_id", "lease_ids", "ttls_s")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    TTLS_S_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    ttls_s: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, message_id: _Optional[int] = ..., lease_ids: _Optional[_Iterable[int]] = ..., ttls_s: _Optional[_Iterable[int]] = ...) -> None: ...

class LeaseAge(_message.Message):
    __slots__ = ("message_id", "lease_id")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    lease_id: int
    def __init__(self, message_id: _Optional[int] = ..., lease_id: _Optional[int] = ...) -> None: ...

class LeaseAgeReply(_message.Message):
    __slots__ = ("message_id", "age_ms")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    age_ms: int
    def __init__(self, message_id: _Optional[int] = ..., age_ms: _Optional[int] = ...) -> None: ...

class StateDigest(_message.Message):
    __slots__ = ("end", "digest")
    END_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    end: int
    digest: bytes
    def __init__(self, end: _Optional[int] = ..., digest: _Optional[bytes] = ...) -> None: ...

class EraseFiles(_message.Message):
    __slots__ = ("message_id", "revision", "erased_end", "first_kept_slot", "rewrites")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ERASED_END_FIELD_NUMBER: _ClassVar[int]
    FIRST_KEPT_SLOT_FIELD_NUMBER: _ClassVar[int]
    REWRITES_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    revision: int
    erased_end: int
    first_kept_slot: int
    rewrites: bool
    def __init__(self, message_id: _Optional[int] = ..., revision: _Optional[int] = ..., erased_end: _Optional[int] = ..., first_kept_slot: _Optional[int] = ..., rewrites: bool = ...) -> None: ...

class EraseFilesReply(_message.Message):
    __slots__ = ("message_id", "is_finished", "problem", "log_end")
    MESSAGE_ID_FIELD_NUMBER: _ClassVar[int]
    IS_FINISHED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    LOG_END_FIELD_NUMBER: _ClassVar[int]
    message_id: int
    is_finished: bool
    problem: str
    log_end: int
    def __init__(self, message_id: _Optional[int] = ..., is_finished: bool = ..., problem: _Optional[str] = ..., log_end: _Optional[int] = ...) -> None: ...

class AddMember(_message.Message):
    __slots__ = ("address", "is_learner", "node_id")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    IS_LEARNER_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    address: str
    is_learner: bool
    node_id: int
    def __init__(self, address: _Optional[str] = ..., is_learner: bool = ..., node_id: _Optional[int] = ...) -> None: ...

class JoinMember(_message.Message):
    __slots__ = ("node_id", "address", "storage_id", "is_learner", "replace", "replaced_storage_ids", "was_member", "version")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STORAGE_ID_FIELD_NUMBER: _ClassVar[int]
    IS_LEARNER_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    REPLACED_STORAGE_IDS_FIELD_NUMBER: _ClassVar[int]
    WAS_MEMBER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    address: str
    storage_id: bytes
    is_learner: bool
    replace: bool
    replaced_storage_ids: _containers.RepeatedScalarFieldContainer[bytes]
    was_member: bool
    version: int
    def __init__(self, node_id: _Optional[int] = ..., address: _Optional[str] = ..., storage_id: _Optional[bytes] = ..., is_learner: bool = ..., replace: bool = ..., replaced_storage_ids: _Optional[_Iterable[bytes]] = ..., was_member: bool = ..., version: _Optional[int] = ...) -> None: ...

class PromoteMember(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class RemoveMember(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class UpdateMember(_message.Message):
    __slots__ = ("node_id", "address")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    address: str
    def __init__(self, node_id: _Optional[int] = ..., address: _Optional[str] = ...) -> None: ...

class ListMembers(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RaiseVersion(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class ChangeRequest(_message.Message):
    __slots__ = ("change_id", "epoch", "add", "join", "promote", "remove", "update", "list_members", "raise_version", "ballot", "is_inherited")
    CHANGE_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    PROMOTE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    LIST_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    RAISE_VERSION_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    IS_INHERITED_FIELD_NUMBER: _ClassVar[int]
    change_id: str
    epoch: int
    add: AddMember
    join: JoinMember
    promote: PromoteMember
    remove: RemoveMember
    update: UpdateMember
    list_members: ListMembers
    raise_version: RaiseVersion
    ballot: Ballot
    is_inherited: bool
    def __init__(self, change_id: _Optional[str] = ..., epoch: _Optional[int] = ..., add: _Optional[_Union[AddMember, _Mapping]] = ..., join: _Optional[_Union[JoinMember, _Mapping]] = ..., promote: _Optional[_Union[PromoteMember, _Mapping]] = ..., remove: _Optional[_Union[RemoveMember, _Mapping]] = ..., update: _Optional[_Union[UpdateMember, _Mapping]] = ..., list_members: _Optional[_Union[ListMembers, _Mapping]] = ..., raise_version: _Optional[_Union[RaiseVersion, _Mapping]] = ..., ballot: _Optional[_Union[Ballot, _Mapping]] = ..., is_inherited: bool = ...) -> None: ...

class Refusal(_message.Message):
    __slots__ = ("reason", "message")
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    reason: int
    message: str
    def __init__(self, reason: _Optional[int] = ..., message: _Optional[str] = ...) -> None: ...

class MemberProgress(_message.Message):
    __slots__ = ("acceptor_id", "is_reachable", "lag_slots", "impairment", "version")
    ACCEPTOR_ID_FIELD_NUMBER: _ClassVar[int]
    IS_REACHABLE_FIELD_NUMBER: _ClassVar[int]
    LAG_SLOTS_FIELD_NUMBER: _ClassVar[int]
    IMPAIRMENT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    acceptor_id: int
    is_reachable: bool
    lag_slots: int
    impairment: int
    version: int
    def __init__(self, acceptor_id: _Optional[int] = ..., is_reachable: bool = ..., lag_slots: _Optional[int] = ..., impairment: _Optional[int] = ..., version: _Optional[int] = ...) -> None: ...

class ChangeReply(_message.Message):
    __slots__ = ("change_id", "configuration", "refusal", "progress", "ballot")
    CHANGE_ID_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    change_id: str
    configuration: Configuration
    refusal: Refusal
    progress: _containers.RepeatedCompositeFieldContainer[MemberProgress]
    ballot: Ballot
    def __init__(self, change_id: _Optional[str] = ..., configuration: _Optional[_Union[Configuration, _Mapping]] = ..., refusal: _Optional[_Union[Refusal, _Mapping]] = ..., progress: _Optional[_Iterable[_Union[MemberProgress, _Mapping]]] = ..., ballot: _Optional[_Union[Ballot, _Mapping]] = ...) -> None: ...

class PeerMessage(_message.Message):
    __slots__ = ("pre_vote", "pre_vote_reply", "prepare", "promise", "accept", "accepted", "nack", "heartbeat", "heartbeat_reply", "catch_up", "decided", "snapshot_offer", "transfer", "forward", "forward_rejected", "read_index", "read_index_reply", "renew_leases", "renew_leases_reply", "state_digest", "change_request", "change_reply", "receiving", "lease_age", "lease_age_reply", "erase_files", "erase_files_reply")
    PRE_VOTE_FIELD_NUMBER: _ClassVar[int]
    PRE_VOTE_REPLY_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    PROMISE_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    NACK_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_REPLY_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_FIELD_NUMBER: _ClassVar[int]
    DECIDED_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_OFFER_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    FORWARD_FIELD_NUMBER: _ClassVar[int]
    FORWARD_REJECTED_FIELD_NUMBER: _ClassVar[int]
    READ_INDEX_FIELD_NUMBER: _ClassVar[int]
    READ_INDEX_REPLY_FIELD_NUMBER: _ClassVar[int]
    RENEW_LEASES_FIELD_NUMBER: _ClassVar[int]
    RENEW_LEASES_REPLY_FIELD_NUMBER: _ClassVar[int]
    STATE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    CHANGE_REQUEST_FIELD_NUMBER: _ClassVar[int]
    CHANGE_REPLY_FIELD_NUMBER: _ClassVar[int]
    RECEIVING_FIELD_NUMBER: _ClassVar[int]
    LEASE_AGE_FIELD_NUMBER: _ClassVar[int]
    LEASE_AGE_REPLY_FIELD_NUMBER: _ClassVar[int]
    ERASE_FILES_FIELD_NUMBER: _ClassVar[int]
    ERASE_FILES_REPLY_FIELD_NUMBER: _ClassVar[int]
    pre_vote: PreVote
    pre_vote_reply: PreVoteReply
    prepare: Prepare
    promise: Promise
    accept: Accept
    accepted: Accepted
    nack: Nack
    heartbeat: Heartbeat
    heartbeat_reply: HeartbeatReply
    catch_up: CatchUp
    decided: Decided
    snapshot_offer: SnapshotOffer
    transfer: Transfer
    forward: Forward
    forward_rejected: ForwardRejected
    read_index: ReadIndex
    read_index_reply: ReadIndexReply
    renew_leases: RenewLeases
    renew_leases_reply: RenewLeasesReply
    state_digest: StateDigest
    change_request: ChangeRequest
    change_reply: ChangeReply
    receiving: Receiving
    lease_age: LeaseAge
    lease_age_reply: LeaseAgeReply
    erase_files: EraseFiles
    erase_files_reply: EraseFilesReply
    def __init__(self, pre_vote: _Optional[_Union[PreVote, _Mapping]] = ..., pre_vote_reply: _Optional[_Union[PreVoteReply, _Mapping]] = ..., prepare: _Optional[_Union[Prepare, _Mapping]] = ..., promise: _Optional[_Union[Promise, _Mapping]] = ..., accept: _Optional[_Union[Accept, _Mapping]] = ..., accepted: _Optional[_Union[Accepted, _Mapping]] = ..., nack: _Optional[_Union[Nack, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., heartbeat_reply: _Optional[_Union[HeartbeatReply, _Mapping]] = ..., catch_up: _Optional[_Union[CatchUp, _Mapping]] = ..., decided: _Optional[_Union[Decided, _Mapping]] = ..., snapshot_offer: _Optional[_Union[SnapshotOffer, _Mapping]] = ..., transfer: _Optional[_Union[Transfer, _Mapping]] = ..., forward: _Optional[_Union[Forward, _Mapping]] = ..., forward_rejected: _Optional[_Union[ForwardRejected, _Mapping]] = ..., read_index: _Optional[_Union[ReadIndex, _Mapping]] = ..., read_index_reply: _Optional[_Union[ReadIndexReply, _Mapping]] = ..., renew_leases: _Optional[_Union[RenewLeases, _Mapping]] = ..., renew_leases_reply: _Optional[_Union[RenewLeasesReply, _Mapping]] = ..., state_digest: _Optional[_Union[StateDigest, _Mapping]] = ..., change_request: _Optional[_Union[ChangeRequest, _Mapping]] = ..., change_reply: _Optional[_Union[ChangeReply, _Mapping]] = ..., receiving: _Optional[_Union[Receiving, _Mapping]] = ..., lease_age: _Optional[_Union[LeaseAge, _Mapping]] = ..., lease_age_reply: _Optional[_Union[LeaseAgeReply, _Mapping]] = ..., erase_files: _Optional[_Union[EraseFiles, _Mapping]] = ..., erase_files_reply: _Optional[_Union[EraseFilesReply, _Mapping]] = ...) -> None: ...

class Run(_message.Message):
    __slots__ = ("first_slot", "digest")
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    first_slot: int
    digest: bytes
    def __init__(self, first_slot: _Optional[int] = ..., digest: _Optional[bytes] = ...) -> None: ...

class Handshake(_message.Message):
    __slots__ = ("protocol_version", "cluster_id", "acceptor_id", "storage_id", "incarnation", "log_sequence", "to_acceptor_id", "channel", "configuration", "address", "start_id", "applied_end", "runs", "time_ms", "release")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ACCEPTOR_ID_FIELD_NUMBER: _ClassVar[int]
    STORAGE_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LOG_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TO_ACCEPTOR_ID_FIELD_NUMBER: _ClassVar[int]
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    START_ID_FIELD_NUMBER: _ClassVar[int]
    APPLIED_END_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    cluster_id: bytes
    acceptor_id: int
    storage_id: bytes
    incarnation: int
    log_sequence: int
    to_acceptor_id: int
    channel: Channel
    configuration: Configuration
    address: str
    start_id: int
    applied_end: int
    runs: _containers.RepeatedCompositeFieldContainer[Run]
    time_ms: int
    release: str
    def __init__(self, protocol_version: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., acceptor_id: _Optional[int] = ..., storage_id: _Optional[bytes] = ..., incarnation: _Optional[int] = ..., log_sequence: _Optional[int] = ..., to_acceptor_id: _Optional[int] = ..., channel: _Optional[_Union[Channel, str]] = ..., configuration: _Optional[_Union[Configuration, _Mapping]] = ..., address: _Optional[str] = ..., start_id: _Optional[int] = ..., applied_end: _Optional[int] = ..., runs: _Optional[_Iterable[_Union[Run, _Mapping]]] = ..., time_ms: _Optional[int] = ..., release: _Optional[str] = ...) -> None: ...

class HandshakeReply(_message.Message):
    __slots__ = ("accepted", "reason", "acceptor_id", "incarnation", "log_sequence_seen", "incarnation_seen", "cluster_id", "configuration", "diverged_slot", "applied_end", "runs", "protocol_version", "start_id", "is_unconfirmed")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ACCEPTOR_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LOG_SEQUENCE_SEEN_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_SEEN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_SLOT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_END_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    START_ID_FIELD_NUMBER: _ClassVar[int]
    IS_UNCONFIRMED_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    acceptor_id: int
    incarnation: int
    log_sequence_seen: int
    incarnation_seen: int
    cluster_id: bytes
    configuration: Configuration
    diverged_slot: int
    applied_end: int
    runs: _containers.RepeatedCompositeFieldContainer[Run]
    protocol_version: int
    start_id: int
    is_unconfirmed: bool
    def __init__(self, accepted: bool = ..., reason: _Optional[str] = ..., acceptor_id: _Optional[int] = ..., incarnation: _Optional[int] = ..., log_sequence_seen: _Optional[int] = ..., incarnation_seen: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., configuration: _Optional[_Union[Configuration, _Mapping]] = ..., diverged_slot: _Optional[int] = ..., applied_end: _Optional[int] = ..., runs: _Optional[_Iterable[_Union[Run, _Mapping]]] = ..., protocol_version: _Optional[int] = ..., start_id: _Optional[int] = ..., is_unconfirmed: bool = ...) -> None: ...

class Frame(_message.Message):
    __slots__ = ("handshake", "messages")
    HANDSHAKE_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    handshake: Handshake
    messages: _containers.RepeatedCompositeFieldContainer[PeerMessage]
    def __init__(self, handshake: _Optional[_Union[Handshake, _Mapping]] = ..., messages: _Optional[_Iterable[_Union[PeerMessage, _Mapping]]] = ...) -> None: ...

class SnapshotRequest(_message.Message):
    __slots__ = ("handshake", "history_version", "first_row")
    HANDSHAKE_FIELD_NUMBER: _ClassVar[int]
    HISTORY_VERSION_FIELD_NUMBER: _ClassVar[int]
    FIRST_ROW_FIELD_NUMBER: _ClassVar[int]
    handshake: Handshake
    history_version: str
    first_row: int
    def __init__(self, handshake: _Optional[_Union[Handshake, _Mapping]] = ..., history_version: _Optional[str] = ..., first_row: _Optional[int] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...

class MemberStorageId(_message.Message):
    __slots__ = ("node_id", "storage_id")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    STORAGE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    storage_id: bytes
    def __init__(self, node_id: _Optional[int] = ..., storage_id: _Optional[bytes] = ...) -> None: ...

class InitialSettings(_message.Message):
    __slots__ = ("peers", "cluster_token", "restored_from")
    class PeersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    PEERS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FROM_FIELD_NUMBER: _ClassVar[int]
    peers: _containers.ScalarMap[int, str]
    cluster_token: str
    restored_from: str
    def __init__(self, peers: _Optional[_Mapping[int, str]] = ..., cluster_token: _Optional[str] = ..., restored_from: _Optional[str] = ...) -> None: ...

class HelloRequest(_message.Message):
    __slots__ = ("protocol_version", "node_id", "storage_id", "known_storage_ids", "settings")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    STORAGE_ID_FIELD_NUMBER: _ClassVar[int]
    KNOWN_STORAGE_IDS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    node_id: int
    storage_id: bytes
    known_storage_ids: _containers.RepeatedCompositeFieldContainer[MemberStorageId]
    settings: InitialSettings
    def __init__(self, protocol_version: _Optional[int] = ..., node_id: _Optional[int] = ..., storage_id: _Optional[bytes] = ..., known_storage_ids: _Optional[_Iterable[_Union[MemberStorageId, _Mapping]]] = ..., settings: _Optional[_Union[InitialSettings, _Mapping]] = ...) -> None: ...

class HelloReply(_message.Message):
    __slots__ = ("node_id", "storage_id", "known_storage_ids", "cluster_id", "error", "settings", "start_id", "initial_version")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    STORAGE_ID_FIELD_NUMBER: _ClassVar[int]
    KNOWN_STORAGE_IDS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    START_ID_FIELD_NUMBER: _ClassVar[int]
    INITIAL_VERSION_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    storage_id: bytes
    known_storage_ids: _containers.RepeatedCompositeFieldContainer[MemberStorageId]
    cluster_id: bytes
    error: str
    settings: InitialSettings
    start_id: int
    initial_version: int
    def __init__(self, node_id: _Optional[int] = ..., storage_id: _Optional[bytes] = ..., known_storage_ids: _Optional[_Iterable[_Union[MemberStorageId, _Mapping]]] = ..., cluster_id: _Optional[bytes] = ..., error: _Optional[str] = ..., settings: _Optional[_Union[InitialSettings, _Mapping]] = ..., start_id: _Optional[int] = ..., initial_version: _Optional[int] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("join", "cluster_id", "start_id", "is_explicit")
    JOIN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    START_ID_FIELD_NUMBER: _ClassVar[int]
    IS_EXPLICIT_FIELD_NUMBER: _ClassVar[int]
    join: JoinMember
    cluster_id: bytes
    start_id: int
    is_explicit: bool
    def __init__(self, join: _Optional[_Union[JoinMember, _Mapping]] = ..., cluster_id: _Optional[bytes] = ..., start_id: _Optional[int] = ..., is_explicit: bool = ...) -> None: ...

class JoinReply(_message.Message):
    __slots__ = ("cluster_id", "reconfig_delay_slots", "initial", "configuration", "refusal")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    RECONFIG_DELAY_SLOTS_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    reconfig_delay_slots: int
    initial: Configuration
    configuration: Configuration
    refusal: Refusal
    def __init__(self, cluster_id: _Optional[bytes] = ..., reconfig_delay_slots: _Optional[int] = ..., initial: _Optional[_Union[Configuration, _Mapping]] = ..., configuration: _Optional[_Union[Configuration, _Mapping]] = ..., refusal: _Optional[_Union[Refusal, _Mapping]] = ...) -> None: ...
