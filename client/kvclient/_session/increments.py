"""Sends the concurrent increments of one key as a single write, which costs the servers far less than one each."""

import copy
from typing import Final

from kvproto.command_pb2 import Increment, IncrementResponse

from kvclient._calls import Call
from kvclient._counter import NOT_AN_INTEGER, not_an_integer_error, overflow_error
from kvclient._session.pending import Kind, PendingCall, State
from kvclient.errors import FailedPrecondition

_DELTAS_MAX: Final = 512  # the server's limit, which holds for keys of up to `_KEY_BYTES_MAX`
_KEY_BYTES_MAX: Final = 1024
_DELTA_BYTES_MAX: Final = 10
_DEADLINE_SLACK_S: Final = 0.02  # how much earlier than asked for a call may time out because it joined a group


class PendingIncrement(PendingCall):
    """One call of `incr`. It is never sent itself, but only as a member of a `group`."""

    __slots__ = ("delta", "group")

    def __init__(self, key: bytes, delta: int, *, deadline: float) -> None:
        super().__init__(Kind.INCREMENT, key, b"", None, int, size_bytes=len(key), deadline=deadline)
        self.delta = delta
        self.group: IncrementGroup | None = None


class IncrementGroup:
    """A write that carries increments. It acts as that write's future, and passes the outcome on to its members."""

    def __init__(self, first: PendingIncrement, *, endpoint: str) -> None:
        self._request = Increment(key=first.key)
        self._members: list[PendingIncrement] = []
        self._endpoint = endpoint
        self._is_done = False
        call = Call("", self._request, IncrementResponse, self._check_response, is_read=False)  # there is no unary RPC
        self.call = PendingCall.from_call(call, deadline=first.deadline, future=self)
        self.add(first)

    def has_room_for(self, member: PendingIncrement) -> bool:
        """Return whether `member`, an increment of the same key, can still be added."""
        return (
            self.call.state is State.QUEUED
            and len(self._members) < _DELTAS_MAX
            and len(member.key) <= _KEY_BYTES_MAX
            and 0 <= member.deadline - self.call.deadline <= _DEADLINE_SLACK_S
        )

    def add(self, member: PendingIncrement) -> None:
        """Add an increment to the unsent write."""
        member.group = self
        self._members.append(member)
        self._request.deltas.append(member.delta)
        self.call.size_bytes += _DELTA_BYTES_MAX

    def abandon(self, member: PendingIncrement) -> bool:
        """Withdraw an increment unless it has been sent. Return whether no caller waits for the write any longer."""
        member.state, member.group = State.DONE, None
        if self.call.state is State.QUEUED:
            index = self._members.index(member)
            del self._members[index], self._request.deltas[index]
        return all(each.state is State.DONE for each in self._members)

    def _check_response(self, response: IncrementResponse) -> IncrementResponse:
        if len(response.values) != len(self._members):
            raise ValueError(f"{len(response.values)} results for {len(self._members)} increments")
        return response

    def done(self) -> bool:
        return self._is_done

    def set_result(self, response: IncrementResponse) -> None:
        overflowed = set(response.overflowed)
        for index, (member, value) in enumerate(zip(self._finish(), response.values, strict=True)):
            if member.future.done():
                continue
            if index in overflowed:
                member.future.set_exception(overflow_error(member.key, value, member.delta, endpoint=self._endpoint))
            else:
                member.future.set_result(value)

    def set_exception(self, error: BaseException) -> None:
        if isinstance(error, FailedPrecondition) and error.message.endswith(NOT_AN_INTEGER):
            error = not_an_integer_error(self._request.key, endpoint=error.endpoint)
        for member in self._finish():
            if not member.future.done():
                member.future.set_exception(copy.copy(error))  # each caller's traceback is attached to its exception

    def _finish(self) -> list[PendingIncrement]:
        """Return the members, and drop the references to them, which would keep their clients alive."""
        self._is_done = True
        members, self._members = self._members, []
        for member in members:
            member.group = None
        return members
