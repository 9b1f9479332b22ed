"""The unsent responses of a session stream, which is kvclient's RPC for pipelined requests.

Responses accumulate in a single `ServerBatch` until the client is ready to receive more. The client matches responses
to writes by sequence number, and to reads by read id.
"""

import asyncio
from typing import Final

from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import PutResponse, TxnResponse
from kvproto.session_pb2 import Error, ReadResponse, ServerBatch, WriteResponse

from kvstore.callers import Account, Reservation
from kvstore.state.errors import ResponseDropped
from kvstore.state.limits.state_limits import ITEM_OVERHEAD_BYTES, SMALL_COMMAND_BYTES
from kvstore.state.results import PutBatchResult, Rejection, Result
from kvstore.state.transactions.put_batch import split_result
from kvstore.system.varint import field_prefix

UNSENT_READ_BYTES_MAX: Final = 8 << 20
"""While the unsent responses to a stream's reads exceed this size, further reads wait."""
UNSENT_WRITE_BYTES_MAX: Final = 128 << 20
"""While the unsent responses to a stream's writes exceed this size, the stream accepts no more writes.

Writes that are already in flight still finish. If the response to such a write is large, it is replaced by an error.
"""

# For each type of response, the name of the field of `WriteResponse` that holds it.
_RESPONSE_FIELDS: Final = {field.message_type: field.name for field in WriteResponse.DESCRIPTOR.fields}
_RESPONSE_OVERHEAD_BYTES: Final = 256  # approximate size of a response without keys and values


class ResponseBuffer:
    """A stream's unsent responses. Producers add to `batch`, update the byte counts and call `wake_sender`."""

    def __init__(self, account: Account) -> None:
        self._reservation = Reservation(account)
        self.batch = ServerBatch()
        # Large range responses, already encoded. They are appended to the encoding of `batch` when it is sent.
        self._encoded_ranges: list[bytes] = []
        self.read_response_bytes = 0
        self.write_response_bytes = 0
        self._wakeup = asyncio.Event()  # wakes the sender
        self._drained = asyncio.Event()  # wakes the producers that wait for capacity

    def wake_sender(self) -> None:
        """Charge the account for the memory of the buffered responses, and wake the task that sends them."""
        response_bytes = self.read_response_bytes + self.write_response_bytes
        copies_bytes = 2 * min(response_bytes, UNSENT_READ_BYTES_MAX)  # sending copies the responses
        self._reservation.set(response_bytes + copies_bytes)
        self._wakeup.set()

    async def wait_for_wakeup(self) -> None:
        """Wait for a call of `wake_sender`. Return at once if it has been called since the last wait."""
        await self._wakeup.wait()
        self._wakeup.clear()

    def add_read_result(self, read_id: int, response: Message | list[bytes]) -> None:
        """Add the response to a read. The encoded parts of a large range are not copied."""
        if not isinstance(response, list):
            read_response = self.batch.reads.add(read_id=read_id)
            field: Message = read_response.txn if type(response) is TxnResponse else read_response.range
            field.CopyFrom(response)
            self.read_response_bytes += read_response.ByteSize()
            return

        # Encode `ServerBatch(reads=[ReadResponse(read_id, range=response)])` by hand, by putting the tags and lengths
        # of the enclosing fields before the parts.
        size = sum(map(len, response))
        read_prefix = ReadResponse(read_id=read_id).SerializeToString()
        read_prefix += field_prefix([ReadResponse.RANGE_FIELD_NUMBER], size)
        batch_prefix = field_prefix([ServerBatch.READS_FIELD_NUMBER], len(read_prefix) + size)
        self._encoded_ranges += (batch_prefix + read_prefix, *response)
        self.read_response_bytes += size

    def add_read_error(self, read_id: int, rejection: Rejection) -> None:
        """Add the error response to a read."""
        self._fill_error(self.batch.reads.add(read_id=read_id).error, rejection)
        self.read_response_bytes += _RESPONSE_OVERHEAD_BYTES

    def take(self) -> tuple[ServerBatch, list[bytes]]:
        """Empty the buffer. Return the batch, and the encoded range responses to append to the batch's encoding."""
        contents = self.batch, self._encoded_ranges
        self.batch = ServerBatch()
        self._encoded_ranges = []
        self.read_response_bytes = 0
        self.write_response_bytes = 0
        self._reservation.set(0)
        self._drained.set()
        return contents

    @property
    def is_full_for_reads(self) -> bool:
        """Whether further reads must wait."""
        return self.read_response_bytes > UNSENT_READ_BYTES_MAX

    async def wait_for_write_capacity(self) -> None:
        """Wait until the stream may take more writes."""
        while self.write_response_bytes > UNSENT_WRITE_BYTES_MAX:
            self._drained.clear()
            await self._drained.wait()

    async def wait_for_read_capacity(self) -> None:
        """Wait until the stream may execute more reads."""
        while self.is_full_for_reads:
            self._drained.clear()
            await self._drained.wait()

    def add_write_result(self, sequence: int, result: Result, requests: int) -> None:
        """Add the result of a log entry that holds `requests` writes, whose sequence numbers start at `sequence`.

        For a successful put without `prev_kv`, only the revision is sent instead of a full response.
        """
        # The revisions are a `range` if all puts of the batch succeeded, with consecutive revisions.
        if type(result) is PutBatchResult and type(result.revisions) is range:
            self._add_puts(sequence, result.revisions.start, len(result.revisions))
            return
        for number, response in enumerate(split_result(result, requests), start=sequence):
            if type(response) is PutResponse and not response.HasField("prev_kv"):
                self._add_puts(number, response.header.revision, 1)
            else:
                self._add_full_response(number, response)

    def _add_puts(self, sequence: int, revision: int, count: int) -> None:
        """Report `count` puts. The first has `sequence` and `revision`, and both numbers rise by 1 with each put."""
        batch = self.batch
        batch.put_sequences.append(sequence)
        batch.put_revisions.append(revision)
        batch.put_counts.append(count)
        self.write_response_bytes += ITEM_OVERHEAD_BYTES  # an estimate of the size of these three numbers

    def _add_full_response(self, sequence: int, result: Result) -> None:
        size = result.ByteSize() if isinstance(result, Message) else 0
        # When the buffer is full, a large response is replaced by an error, although its write was applied. A response
        # of up to `SMALL_COMMAND_BYTES` is always kept.
        if size > SMALL_COMMAND_BYTES and self.write_response_bytes > UNSENT_WRITE_BYTES_MAX:
            result = Rejection.from_error(ResponseDropped())
            size = 0
        self.write_response_bytes += size + _RESPONSE_OVERHEAD_BYTES
        response = self.batch.writes.add()
        response.sequence = sequence
        if isinstance(result, Rejection):
            self._fill_error(response.error, result)
        else:
            assert isinstance(result, Message), f"unexpected result of a client write: {result}"
            getattr(response, _RESPONSE_FIELDS[result.DESCRIPTOR]).CopyFrom(result)

    def _fill_error(self, error: Error, rejection: Rejection) -> None:
        error.code = rejection.code
        error.message = rejection.message
        error.reason = rejection.reason
        error.session_expired = rejection.session_expired
        error.outcome_unknown = rejection.outcome_unknown
