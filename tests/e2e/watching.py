"""A watcher on etcd's bare wire, which goes on wherever it can after the last revision that it was told."""

import asyncio
import itertools
from collections.abc import Sequence

import grpc
import grpc.aio
from kvproto.etcd.rpc_pb2 import Event, WatchCreateRequest, WatchRequest, WatchResponse

__all__ = ["Follower"]

_RETRY_DELAY_S = 0.02


class ResumingWatcher:
    """``events`` are the (revision, key, value) of all keys that begin with ``prefix``, from the first revision on.

    It begins at the first endpoint and goes to the next whenever a stream ends.
    """

    def __init__(self, endpoints: Sequence[str], prefix: bytes) -> None:
        self.events: list[tuple[int, bytes, bytes]] = []
        self.revision = 0
        self.streams = 0
        self._endpoints = itertools.cycle(endpoints)
        self._prefix = prefix
        self._task = asyncio.create_task(self._run())

    def has_reached(self, revision: int) -> bool:
        """Raises what went wrong, if anything did."""
        if self._task.done():
            self._task.result()
        return self.revision >= revision

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        while True:
            async with grpc.aio.insecure_channel(next(self._endpoints)) as channel:
                call = channel.stream_stream("/etcdserverpb.Watch/Watch")()
                try:
                    await call.write(self._request().SerializeToString())
                    self.streams += 1
                    while (data := await call.read()) is not grpc.aio.EOF:
                        self._handle(WatchResponse.FromString(data))
                except grpc.RpcError:
                    await asyncio.sleep(_RETRY_DELAY_S)  # nobody may be there yet

    def _request(self) -> WatchRequest:
        end = self._prefix[:-1] + bytes([self._prefix[-1] + 1])
        create = WatchCreateRequest(
            key=self._prefix, range_end=end, start_revision=self.revision + 1, progress_notify=True, prev_kv=True
        )
        return WatchRequest(create_request=create)

    def _handle(self, response: WatchResponse) -> None:
        assert not response.canceled, response
        if response.created:
            return
        for event in response.events:
            assert event.type == Event.PUT, event
            assert self.revision < event.kv.mod_revision <= response.header.revision, "out of order, or beyond its bookmark"
            assert event.prev_kv.version == event.kv.version - 1, "not what was there before"
            self.events.append((event.kv.mod_revision, event.kv.key, event.kv.value))
        self.revision = response.header.revision
