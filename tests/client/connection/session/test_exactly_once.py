"""Stateful property test of exactly-once writes, which runs the client's session engine against a model of the servers.

A batch from a lost stream may still arrive, in any order relative to its retries. Every write must be applied at most
once: exactly once if it returned a result, and never if it raised anything other than `UnknownOutcome`.

`acknowledged_below` is the lowest sequence number whose response the
client still awaits. The session engine is the client's side of this protocol, without any I/O.
"""

from collections import Counter

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from kvclient import errors
from kvclient.errors import Code
from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import ClientBatch, Error, ServerBatch, WriteResponse

from tests.client.connection.session.driver import SESSION_EXPIRED, EngineDriver, add_put_results, put, txn, unavailable

REQUESTS_MAX = 5
OVERLOAD = Error(code=Code.RESOURCE_EXHAUSTED, message="etcdserver: too many requests")


class ServerModel:
    """The replicated state: sessions, cached responses and the number of writes to each key."""

    def __init__(self) -> None:
        self.revision = 0
        self.last_session = 0
        self.sessions: dict[int, dict[int, int]] = {}  # for each session, the revisions by sequence number
        self.acknowledged: dict[int, int] = {}  # for each session, the highest acknowledged sequence number
        self.applied: Counter[bytes] = Counter()
        self.revisions: dict[bytes, int] = {}

    def open(self, session: int) -> int:
        """Resume `session`, or create a session if it is 0. Return the session id."""
        if session:
            return session  # if it has expired, `apply` reports that for each write
        self.last_session += 1
        self.sessions[self.last_session] = {}
        self.acknowledged[self.last_session] = 0
        return self.last_session

    def expire(self, session: int) -> None:
        self.sessions.pop(session, None)

    def apply(self, entry: Entry, acknowledged_below: int) -> int | Error:
        """Apply a write and return its revision. A duplicate gets the cached revision."""
        responses = self.sessions.get(entry.session)
        if responses is None:
            return SESSION_EXPIRED
        acknowledged = max(self.acknowledged[entry.session], min(acknowledged_below, entry.sequence) - 1)
        self.acknowledged[entry.session] = acknowledged
        if entry.sequence <= acknowledged:
            return Error(
                code=Code.FAILED_PRECONDITION,
                message="kvstore: the cached response was discarded",
                outcome_unknown=True,
            )
        if entry.sequence not in responses:
            key = entry.put.key if entry.HasField("put") else entry.txn.success[0].request_put.key
            self.revision += 1
            self.applied[key] += 1
            self.revisions[key] = responses[entry.sequence] = self.revision
        return responses[entry.sequence]


class Stream:
    """One session stream: its undelivered responses, and the number of writes that await a response."""

    def __init__(self) -> None:
        self.responses: list[WriteResponse] = []
        self.in_flight = 0


class ExactlyOnce(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.driver = EngineDriver()
        self.servers = ServerModel()
        self.stream: Stream | None = None
        self.in_transit: list[tuple[Stream, ClientBatch]] = []
        self.calls = {}
        self.abandoned = set()

    @rule(deadline=st.sampled_from([1000.0, 1000.0, 3.0]), is_put=st.booleans())
    def submit(self, deadline, is_put):
        key = f"k{len(self.calls)}"
        call = (put if is_put else txn)(key, deadline=deadline)
        self.driver.submit(call)
        self.calls[key.encode()] = call

    @rule(data=st.data())
    @precondition(lambda self: self.calls)
    def abandon(self, data):
        call = data.draw(st.sampled_from(list(self.calls.values())))
        if not call.future.outcomes:  # this fake future lists every result or error that it has received
            self.driver.engine.abandon(call)
            self.abandoned.add(next(key for key, known in self.calls.items() if known is call))

    @rule(seconds=st.sampled_from([0.3] * 6 + [1.0, 400.0]))
    def wait(self, seconds):
        self.driver.advance_clock(seconds)

    @precondition(lambda self: self.stream is None)
    @rule()
    def connect(self):
        first_message = self.driver.engine.open_request()
        session = self.servers.open(first_message.open.session)
        self.driver.open_stream(session, requests_max=REQUESTS_MAX)
        self.stream = Stream()

    @precondition(lambda self: self.stream is not None)
    @rule()
    def lose_stream(self):
        self.driver.lose_stream()
        self.stream = None

    @precondition(lambda self: self.stream is not None)
    @rule(arrives=st.booleans())
    def lose_with_batch_in_transit(self, arrives):
        """Send a batch, lose the stream before the response, and reconnect."""
        before = len(self.in_transit)
        self.send()
        if arrives and len(self.in_transit) > before:
            _, batch = self.in_transit.pop()
            list(self.execute(batch, rejections=0, rejection=OVERLOAD))
        self.lose_stream()
        self.connect()

    @precondition(lambda self: self.stream is not None)
    @rule()
    def switch_server(self):
        """Stop sending, and reconnect unless the client still waits for responses on the current stream."""
        self.driver.engine.pause(self.driver.now)
        if self.driver.engine.is_drained(self.driver.now):
            self.driver.close_stream()
            self.stream = None
            self.connect()
        else:
            self.driver.engine.resume()

    @precondition(lambda self: self.stream is not None)
    @rule()
    def send(self):
        batch = self.driver.take_batch()
        if batch is None:
            return
        self.in_transit.append((self.stream, batch))
        self.stream.in_flight += len(batch.entries)
        assert self.stream.in_flight <= REQUESTS_MAX
        sequences = [entry.sequence for entry in batch.entries]
        assert len(set(sequences)) == len(sequences)
        assert max(sequences) < batch.acknowledged_below + REQUESTS_MAX
        assert min(sequences) >= batch.acknowledged_below

    @precondition(lambda self: self.in_transit)
    @rule(data=st.data(), rejections=st.sampled_from([0, 0, 0, 1, 3]), overload=st.booleans())
    def arrive(self, data, rejections, overload):
        """Deliver a batch to the servers, which reject its first `rejections` entries."""
        position = data.draw(st.integers(0, len(self.in_transit) - 1))
        stream, batch = self.in_transit.pop(position)
        stream.responses.extend(self.execute(batch, rejections, OVERLOAD if overload else unavailable()))

    def execute(self, batch, rejections, rejection):
        for number, entry in enumerate(batch.entries):
            response = WriteResponse(sequence=entry.sequence)
            outcome = rejection if number < rejections else self.servers.apply(entry, batch.acknowledged_below)
            if isinstance(outcome, Error):
                response.error.CopyFrom(outcome)
            elif entry.HasField("put"):
                response.put.header.revision = outcome
            else:
                response.txn.header.revision = outcome
            yield response

    @precondition(lambda self: self.stream is not None and self.stream.responses)
    @rule(data=st.data())
    def respond(self, data):
        self.deliver_responses(data.draw(st.integers(1, len(self.stream.responses))))

    def deliver_responses(self, count):
        responses = self.stream.responses
        batch = ServerBatch()
        for response in responses[:count]:
            if response.HasField("put"):
                # Successful puts have their own compact encoding in a batch.
                add_put_results(batch, response.sequence, response.put.header.revision)
            else:
                batch.writes.append(response)
        del responses[:count]
        self.stream.in_flight -= count
        self.driver.receive(batch)

    @precondition(lambda self: self.servers.sessions)
    @rule(data=st.data())
    def expire(self, data):
        self.servers.expire(data.draw(st.sampled_from(list(self.servers.sessions))))

    @rule()
    def disconnect_if_requested(self):
        """Close the stream if the engine asks for that, for example to replace an expired session."""
        if self.driver.disconnect_reason() is not None:
            self.driver.close_stream()
            self.stream = None

    @invariant()
    def outcomes_match_applied_writes(self):
        for key, count in self.servers.applied.items():
            assert count == 1, key
        for key, call in self.calls.items():
            for outcome in call.future.outcomes:
                self.check(key, outcome)

    def check(self, key, outcome):
        match outcome:
            case errors.UnknownOutcome():
                pass
            case errors.KvError():
                assert key not in self.servers.applied, outcome
            case _:
                assert self.servers.revisions[key] == outcome.revision

    def teardown(self):
        """Deliver all delayed batches, then run without faults until every call has finished."""
        while self.in_transit:
            _, batch = self.in_transit.pop(0)
            for entry in batch.entries:
                self.servers.apply(entry, batch.acknowledged_below)
        self.outcomes_match_applied_writes()
        if self.stream is not None:
            self.lose_stream()
        for _ in range(100):
            self.disconnect_if_requested()
            if self.stream is None:
                self.connect()
            self.send()
            while self.in_transit:
                stream, batch = self.in_transit.pop()
                stream.responses.extend(self.execute(batch, rejections=0, rejection=OVERLOAD))
            if self.stream.responses:
                self.deliver_responses(len(self.stream.responses))
            self.driver.advance_clock(0.001)
        self.outcomes_match_applied_writes()
        for key, call in self.calls.items():
            assert len(call.future.outcomes) == (key not in self.abandoned), "every call completes once"


ExactlyOnce.TestCase.settings = settings(
    max_examples=250, stateful_step_count=50, deadline=None, suppress_health_check=list(HealthCheck)
)
TestExactlyOnce = pytest.mark.slow(ExactlyOnce.TestCase)
