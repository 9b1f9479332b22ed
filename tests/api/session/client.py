"""A minimal client that calls the session stream handler directly.

The *session stream* is kvclient's RPC for pipelined requests. Writes carry a sequence number, by which retries are
deduplicated, while each read carries a number that identifies its response.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import ClientBatch, Gets, Open, Read, ServerBatch, WriteResponse

from kvstore.api import Context
from kvstore.api.session import SessionService
from tests.api.fake_replica import FakeReplica
from tests.waiting import WAIT_S


class SessionClient:
    """The client's end of one stream."""

    def __init__(
        self,
        stream: Callable[..., AsyncIterator[ServerBatch]],
        *,
        resume: Open | None = None,
        context: Context | None = None,
    ) -> None:
        self._requests: asyncio.Queue[ClientBatch | None] = asyncio.Queue()
        self._requests.put_nowait(ClientBatch(open=resume or Open()))
        self._responses = stream(self._incoming(), context or Context())
        self.session = 0
        # Once `open` has run, pass this as `resume` to continue the same session on a new stream.
        self.resume_request = Open()

    async def open(self) -> ServerBatch:
        batch = await self.receive()
        self.session = batch.opened.session
        self.resume_request = Open(session=self.session, token=batch.opened.token, cluster_id=batch.header.cluster_id)
        return batch

    def send(self, *entries: Entry, reads: tuple[Read, ...] = (), **fields: int) -> None:
        self._requests.put_nowait(ClientBatch(entries=entries, reads=reads, **fields))

    def send_gets(self, read_ids: Sequence[int], keys: Sequence[bytes]) -> None:
        """Send one single-key read for each of `keys`."""
        self._requests.put_nowait(ClientBatch(gets=Gets(read_ids=read_ids, keys=keys)))

    def entry(self, sequence: int, **command) -> Entry:
        """Build a write for `send`."""
        return Entry(session=self.session, sequence=sequence, **command)

    def half_close(self) -> None:
        self._requests.put_nowait(None)

    async def receive(self) -> ServerBatch:
        async with asyncio.timeout(WAIT_S):
            batch = await anext(self._responses)
        # The handler yields a batch with large range responses as a list of already encoded parts.
        return ServerBatch.FromString(b"".join(batch)) if isinstance(batch, list) else batch

    async def receive_write(self) -> WriteResponse:
        while not (batch := await self.receive()).writes:
            pass
        (response,) = batch.writes
        return response

    async def at_eof(self) -> bool:
        async with asyncio.timeout(WAIT_S):
            return await anext(self._responses, None) is None

    async def close(self) -> None:
        await self._responses.aclose()

    async def _incoming(self) -> AsyncIterator[ClientBatch]:
        while (batch := await self._requests.get()) is not None:
            yield batch


@asynccontextmanager
async def session_client(replica: FakeReplica, *, resume: Open | None = None) -> AsyncIterator[SessionClient]:
    client = SessionClient(SessionService.create(replica).stream, resume=resume)
    try:
        yield client
    finally:
        await client.close()


@asynccontextmanager
async def open_session(replica: FakeReplica) -> AsyncIterator[SessionClient]:
    async with session_client(replica) as client:
        await client.open()
        yield client
