"""Formats trace events as single lines of text that are identical wherever the simulation runs.

A ballot is written ROUND.NODE and a batch of commands NODE.INCARNATION.NUMBER, where the incarnation counts the node's
starts.
"""

from collections.abc import Sequence
from typing import assert_never

from google.protobuf.message import DecodeError
from kvproto.command_pb2 import CommandBatch, Entry, OpenRetrySession
from kvproto.etcd.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
)

from kvstore.configuration import changes
from kvstore.paxos import messages as paxos
from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord, Record
from kvstore.paxos.types import Configuration, Noop, Payload, Value
from kvstore.replica import messages as replica
from kvstore.sim.engine import events
from kvstore.sim.linearizability.history import Failed, Unknown
from kvstore.sim.linearizability.model import Action, CompareAndSwap, Delete, Put, Range, Response


def format_event(event: events.Event) -> str:
    """Format an event, starting with its simulated time."""
    return f"{event.at:11.6f} {_describe_event(event)}"


def _describe_event(event: events.Event) -> str:
    match event:
        case events.MessageSent():
            # `causes` has the ids of the messages that the sender received just before it sent this one.
            causes = f" after {' '.join(f'#{cause}' for cause in event.causes)}" if event.causes else ""
            return f"{event.sender} → {event.to} #{event.message_id} {describe_message(event.message)}{causes}"
        case events.MessageDelivered():
            return f"{event.to} ← {event.sender} #{event.message_id} {describe_message(event.message)}"
        case events.MessageDropped():
            message = describe_message(event.message)
            return f"{event.sender} ↛ {event.to} #{event.message_id} {message}: {event.cause.value}"
        case events.MessageDuplicated():
            return f"{event.sender} ⇉ {event.to} #{event.copy_id} is a copy of #{event.message_id}"
        case events.LogWriteStarted():
            return f"{event.node} writes {_records(event.write.records)} (write {event.write.write_id})"
        case events.LogWritePersisted():
            note = " (during the crash)" if event.during_crash else ""
            return f"{event.node} has write {event.write.write_id} on disk{note}"
        case events.LogWriteLost():
            # Recovery stops at the first gap in the log, so even a write on disk is lost if an earlier one is missing.
            note = " (after a lost write)" if event.reached_disk else ""
            return f"{event.node} loses write {event.write.write_id}{note}: {_records(event.write.records)}"
        case events.LogReset():  # a corrupt log is replaced with an empty one
            return f"{event.node} resets its log: {event.reason}"
        case events.TimerFired():
            return f"{event.node} timer"
        case events.Decided():
            return f"{event.node} decides slot {event.slot}: {describe_value(event.value)}"
        case events.SlotsApplied():
            return f"{event.node} has applied slots [{event.start}, {event.end}), state {event.state_hash.hex()[:12]}"
        case events.SnapshotInstalled():
            return f"{event.node} installs a snapshot at slot {event.end} from node {event.source}"
        case events.LeadershipChanged():
            leader = "unknown" if event.leader is None else f"node {event.leader}"
            return f"{event.node} is {event.role.value} in ballot {event.ballot}, leader is {leader}"
        case events.ProcessStarted():
            return (
                f"{event.node} starts, incarnation {event.incarnation}: promised {event.promised}, "
                f"decided below {event.decided_end}"
            )
        case events.ProcessCrashed():
            return f"{event.node} crashes ({event.reason}); applied below {event.applied_end} on disk"
        case events.ProcessExited():
            return f"{event.node} exits: {event.reason}"
        case events.StateCheckpointed():
            return f"{event.node} has checkpointed its state below slot {event.end}"
        case events.MembershipChangeRequested():
            return f"{event.node} is asked to {describe_change(event.change)}"
        case events.MembershipChangeAnswered():
            return f"{event.node} answers '{describe_change(event.change)}': {describe_change_outcome(event.outcome)}"
        case events.ProcessPaused():
            return f"{event.node} is paused"
        case events.ProcessResumed():
            return f"{event.node} resumes"
        case events.LinkUp():
            return f"{event.node} is connected to {event.peer}"
        case events.LinkLost():
            return f"{event.node} lost its connection to {event.peer}"
        case events.FaultBegan():
            return f"fault {event.fault_id} {event.kind}: {event.text}"
        case events.FaultEnded():
            return f"fault {event.fault_id} {event.kind} ends"
        case events.ClientCalled(attempt=attempt):
            session = f" ({attempt.session}, {attempt.sequence})" if attempt.session else ""
            action = describe_action(attempt.action) + (" (serializable)" if attempt.serializable else "")
            return f"{event.client} → {attempt.node} call {event.call_id}{session} {action}"
        case events.ClientReturned():
            return f"{event.client} ← {event.node} call {event.call_id} {_outcome(event.outcome)}"
        case events.PhaseBegan():
            return f"{event.phase} phase begins"
        case _:
            assert_never(event)


def describe_message(message: events.AnyMessage) -> str:
    """Format a peer message with its ballot and slots."""
    match message:
        case paxos.PreVote(pre_vote_id):
            return f"PreVote {pre_vote_id}"
        case paxos.PreVoteReply():
            status = "has a live leader" if message.has_live_leader else "has no live leader"
            return f"PreVoteReply {message.pre_vote_id}: {status}, promised {message.promised}"
        case paxos.Prepare(ballot, page_start):  # a long reply is split into pages, each requested by its first slot
            return f"Prepare {ballot} from slot {page_start}"
        case paxos.Promise():
            more = "" if message.next_page_start is None else f", more from {message.next_page_start}"
            return (
                f"Promise {message.ballot} from slot {message.page_start}: {_entries(message.accepted)}{more}, "
                f"decided below {message.decided_end}"
            )
        case paxos.Accept():
            return (
                f"Accept {message.ballot} slot {message.slot} {describe_value(message.value)}, "
                f"decided below {message.decided_end}"
            )
        case paxos.Accepted(ballot, start, end):
            return f"Accepted {ballot} slots [{start}, {end})"
        case paxos.Nack(promised):
            return f"Nack, promised {promised}"
        case paxos.Heartbeat():  # the "round" printed here counts heartbeats, and is unrelated to the ballot's round
            return f"Heartbeat {message.ballot} round {message.heartbeat_number}, decided below {message.decided_end}"
        case paxos.HeartbeatReply():
            return (
                f"HeartbeatReply {message.ballot} round {message.heartbeat_number}, decided below {message.decided_end}"
            )
        case paxos.CatchUp(page_start):
            return f"CatchUp from slot {page_start}"
        case paxos.Decided(entries, decided_end):
            return f"Decided {_entries(entries)}, decided below {decided_end}"
        case paxos.SnapshotOffer(first_slot, decided_end):  # the slots below `first_slot` exist only as a snapshot
            return f"SnapshotOffer from slot {first_slot}, decided below {decided_end}"
        case paxos.Transfer(ballot):  # a leadership transfer
            return f"Transfer {ballot}"
        case replica.Forward(message_id, batch):  # a follower passes its clients' writes to the leader
            return f"Forward {message_id}: {', '.join(map(_entry, batch.entries))}"
        case paxos.Receiving():
            return "Receiving"
        case replica.ForwardRejected(message_id):
            return f"ForwardRejected {message_id}"
        case replica.ReadIndex(message_id):
            return f"ReadIndex {message_id}"
        case replica.StateDigest(end=end, digest=digest):  # a hash of the state, compared to detect divergence
            return f"StateDigest at slot {end}: {digest.hex()[:12]}"
        case replica.ReadIndexReply(message_id, confirmed, index):
            return f"ReadIndexReply {message_id}: " + (f"read at {index}" if confirmed else "not confirmed")
        case replica.ChangeRequest(change_id, _, change):
            return f"ChangeRequest {change_id}: {describe_change(change)}"
        case replica.ChangeReply(change_id, outcome):
            return f"ChangeReply {change_id}: {describe_change_outcome(outcome)}"
        case replica.RenewLeases(message_id, lease_ids):
            return f"RenewLeases {message_id}: {' '.join(map(str, lease_ids))}"
        case replica.RenewLeasesReply(message_id, ttls_s):
            times = ", ".join(f"{lease_id} has {seconds} s" for lease_id, seconds in ttls_s.items())
            return f"RenewLeasesReply {message_id}: {times or 'rejected'}"
        case _:
            assert_never(message)


def describe_value(value: Value) -> str:
    """Format the value of a slot."""
    match value:
        case Noop():
            return "no-op"
        case Configuration():
            learners = f"; learners {changes.format_nodes(value.learners)}" if value.learners else ""
            return f"configuration {value.epoch} (voters {changes.format_nodes(value.voters)}{learners})"
        case Payload(data):
            try:
                batch = CommandBatch.FromString(data)
            except DecodeError:  # tests of Paxos without the store propose arbitrary bytes
                return repr(data)
            origin = batch.origin
            entries = ", ".join(map(_entry, batch.entries))
            return f"batch {origin.acceptor_id}.{origin.incarnation}.{origin.batch_number} [{entries}]"
        case _:
            assert_never(value)


def describe_change(change: changes.Change) -> str:
    """Format a membership request."""
    match change:
        case changes.AddMember():
            return f"add {change.address}"
        case changes.Join():  # a node with an empty log asks to join, possibly under an existing member's id
            return f"{'replace' if change.replace or change.was_member else 'admit'} node {change.node_id}"
        case changes.PromoteMember(node_id):
            return f"promote node {node_id}"
        case changes.RemoveMember(node_id):
            return f"remove node {node_id}"
        case changes.UpdateMember(node_id, address):
            return f"move node {node_id} to {address}"
        case changes.ListMembers():
            return "list the members"
        case _:
            assert_never(change)


def describe_change_outcome(outcome: changes.ChangeOutcome) -> str:
    """Format the reply to a membership request."""
    return f"refused: {outcome.refusal.message}" if outcome.refusal else f"OK, {describe_value(outcome.configuration)}"


def describe_action(action: Action | events.LeaseOrLockRequest | OpenRetrySession) -> str:
    """Format a client request."""
    match action:
        case OpenRetrySession():
            return "open a session"
        case Put(key, value, lease):
            return f"put {key!r} {value!r}" + _with_lease(lease)
        case Range(key, range_end):
            return f"range {key!r}" + (f" to {range_end!r}" if range_end else "")
        case Delete(key, range_end):
            return f"delete {key!r}" + (f" to {range_end!r}" if range_end else "")
        case CompareAndSwap():
            return f"cas {action.key!r} {action.compare} {action.expected!r} to {action.value!r}"
        case LeaseGrantRequest():
            return f"grant lease {action.ID} for {action.TTL} s"
        case LeaseKeepAliveRequest():
            return f"renew lease {action.ID}"
        case LeaseRevokeRequest():
            return f"revoke lease {action.ID}"
        case LockRequest():
            return f"lock {action.name!r} with lease {action.lease}"
        case UnlockRequest():
            return f"unlock {action.key!r}"
        case _:
            assert_never(action)


def _entries(entries: Sequence[paxos.AcceptedEntry | paxos.DecidedEntry]) -> str:
    if not entries:
        return "nothing"
    return ", ".join(f"slot {e.slot} {e.ballot} {describe_value(e.value)}" for e in entries)


def _entry(entry: Entry) -> str:
    session = f"({entry.session}, {entry.sequence}) " if entry.session else ""
    kind = entry.WhichOneof("command")
    match kind:
        case "put":
            return f"{session}put {entry.put.key!r} {entry.put.value!r}" + _with_lease(entry.put.lease)
        case "delete_range":
            return f"{session}delete {entry.delete_range.key!r}"
        case "txn":
            return f"{session}cas {entry.txn.compare[0].key!r}" if entry.txn.compare else f"{session}txn"
        case "lease_grant":
            return f"{session}{describe_action(entry.lease_grant)}"
        case "lease_revoke":
            return f"{session}{describe_action(entry.lease_revoke)}"
        case "update_leases":
            return f"renew leases {list(entry.update_leases.renew)}, expire {list(entry.update_leases.expire)}"
        case _:
            return f"{session}{kind}"


def _with_lease(lease: int) -> str:
    return f" with lease {lease}" if lease else ""


def _records(records: tuple[Record, ...]) -> str:
    return ", ".join(map(_record, records))


def _record(record: Record) -> str:
    match record:
        case PromiseRecord(ballot):
            return f"promise {ballot}"
        case AcceptRecord(slot, ballot):
            return f"accept slot {slot} {ballot}"
        case LearnRecord(slot, ballot):  # a decided value copied from a peer, as opposed to a vote
            return f"learn slot {slot} {ballot}"
        case _:
            assert_never(record)


def _outcome(outcome: object) -> str:
    match outcome:
        case Response():
            parts = [f"revision {outcome.revision}"]
            if outcome.succeeded is not None:
                parts.append("succeeded" if outcome.succeeded else "comparison failed")
            if outcome.count is not None:
                parts.append(f"{outcome.count} entries")
            return ", ".join(parts)
        case Failed(reason):
            return f"failed: {reason}"
        case Unknown(reason):
            return f"unknown: {reason}"
        case LeaseGrantResponse():
            return f"lease {outcome.ID} is granted for {outcome.TTL} s"
        case LeaseKeepAliveResponse():
            return f"lease {outcome.ID} " + (f"has {outcome.TTL} s" if outcome.TTL else "not found")
        case LeaseRevokeResponse():
            return "the lease is revoked"
        case LockResponse():
            return f"locked {outcome.key!r} at revision {outcome.header.revision}"
        case UnlockResponse():
            return f"unlocked at revision {outcome.header.revision}"
        case _:
            return str(outcome)
