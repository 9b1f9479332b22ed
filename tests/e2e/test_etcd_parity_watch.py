"""Differential test of the Watch API: a real etcd and a kvstore node send the same events and control responses."""

import asyncio
import contextlib
from pathlib import Path
from random import Random

import grpc
import grpc.aio
import pytest
from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc

from tests.client.etcd import etcd
from tests.e2e.clusters import call_rpc, run_cluster
from tests.metrics import scrape
from tests.seeds import fresh
from tests.state.helpers import delete, put, txn
from tests.waiting import WAIT_S, until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcd"), pytest.mark.release("parity")]

KEYS = [b"a", b"aa", b"b", b"\xff", b"\0"]
RANGE_ENDS = [b"", b"", b"\0", b"aa", b"b", b"c", b"a", b"\xff\xff"]
NOPUT, NODELETE = rpc.WatchCreateRequest.NOPUT, rpc.WatchCreateRequest.NODELETE

ALL_WATCHES = -1  # the watch id in the response to a progress request
CANCELS = [rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id)) for watch_id in range(10)]

WRITES = {
    rpc.PutRequest: "KV/Put",
    rpc.DeleteRangeRequest: "KV/DeleteRange",
    rpc.TxnRequest: "KV/Txn",
    rpc.CompactionRequest: "KV/Compact",
}


class WatchStream:
    """One watch stream to a server. Records events per watch id, and all other responses in arrival order."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.channel = grpc.aio.insecure_channel(endpoint)
        self.call = self.channel.stream_stream("/etcdserverpb.Watch/Watch")()
        self.events: dict[int, list[rpc.Event]] = {}
        self.compacted: dict[int, int] = {}  # the compact revision that ended a watch, by watch id
        self.control_responses: list[rpc.WatchResponse] = []
        self._request_count = 0
        self.reader = asyncio.create_task(self._read())

    @property
    def first_progress(self) -> rpc.WatchResponse | None:
        return next((response for response in self.control_responses if response.watch_id == ALL_WATCHES), None)

    async def revision(self) -> int:
        return (await call_rpc(self.channel, "KV/Range", rpc.RangeRequest(key=b"a"))).header.revision

    async def write(self, request: Message) -> None:
        with contextlib.suppress(grpc.RpcError):  # a compaction's revision may be out of range
            await call_rpc(self.channel, WRITES[type(request)], request)

    async def send(self, request: rpc.WatchRequest) -> None:
        """Send a request and wait until it is processed.

        Some requests get no response, so follow every request with a marker watch and wait until that watch is created.
        """
        self._request_count += 1
        start = len(self.control_responses)
        marker = rpc.WatchCreateRequest(key=b"unused", watch_id=1000 + self._request_count)
        for message in (request, rpc.WatchRequest(create_request=marker)):
            await self.call.write(message.SerializeToString())
        await until(lambda: any(response.watch_id == marker.watch_id for response in self.control_responses[start:]))

    async def close(self) -> None:
        self.reader.cancel()
        await asyncio.gather(self.reader, return_exceptions=True)
        await self.channel.close()

    async def _read(self) -> None:
        while (data := await self.call.read()) is not grpc.aio.EOF:
            response = rpc.WatchResponse.FromString(data)
            self.events.setdefault(response.watch_id, []).extend(response.events)
            if response.compact_revision:
                self.compacted[response.watch_id] = response.compact_revision
            elif not response.events:
                response.header.ClearField("cluster_id")
                response.header.ClearField("member_id")
                response.header.ClearField("raft_term")
                self.control_responses.append(response)


def random_requests(rng: Random, *, revision: int) -> list[Message]:
    """Return random writes and watch requests. Watches start both before and after the current `revision`."""
    requests: list[Message] = []
    for number in range(100):
        draw = rng.random()
        if draw < 0.35:
            requests.append(put(rng.choice(KEYS), b"%d" % number))
        elif draw < 0.5:
            requests.append(delete(rng.choice(KEYS), rng.choice(RANGE_ENDS)))
        elif draw < 0.6:
            requests.append(txn(success=[put(key, b"%d" % number) for key in rng.sample(KEYS, 2)]))
        elif draw < 0.62:
            requests.append(rpc.CompactionRequest(revision=revision + number // 3))
        elif draw < 0.95:
            create = rpc.WatchCreateRequest(
                key=rng.choice([*KEYS, b""]),
                range_end=rng.choice(RANGE_ENDS),
                start_revision=rng.choice([0, 0, max(1, revision - 50), revision + rng.randint(0, 60), revision + 80]),
                filters=rng.choice([[], [], [NOPUT], [NODELETE]]),
                prev_kv=rng.random() < 0.5,
                watch_id=rng.choice([0, 0, 0, rng.randint(500, 510)]),
            )
            requests.append(rpc.WatchRequest(create_request=create))
        else:
            requests.append(rng.choice(CANCELS))
    return requests


async def compare(endpoints: list[str], *, seeds: range) -> None:
    compacted = 0
    for seed in seeds:
        theirs, ours = servers = [WatchStream(endpoint) for endpoint in endpoints]
        for request in random_requests(Random(seed), revision=await theirs.revision()):
            if depends_on_delivery(request):
                await wait_for_same_events(ours, theirs)
            if isinstance(request, rpc.WatchRequest) and watch_id_of(request) in theirs.compacted:
                continue  # etcd remembers the ids of watches that a compaction has ended
            if isinstance(request, rpc.CompactionRequest) and request.revision <= await theirs.revision():
                compacted = max(compacted, request.revision)
            if isinstance(request, rpc.WatchRequest) and is_of_one_key_before(compacted, request.create_request):
                continue  # unlike etcd, kvstore serves this watch if the key has not changed in the compacted part
            for server in servers:
                if isinstance(request, rpc.WatchRequest):
                    await server.send(request)
                else:
                    await server.write(request)
        assert ours.control_responses == theirs.control_responses
        await wait_for_same_events(ours, theirs)
        for server in servers:
            await server.close()


def depends_on_delivery(request: Message) -> bool:
    """Return whether the request's effect depends on how far the watches have got, and on which of them have ended."""
    if isinstance(request, rpc.WatchRequest):
        return request in CANCELS or bool(request.create_request.watch_id)
    return isinstance(request, rpc.CompactionRequest)


def is_of_one_key_before(revision: int, create: rpc.WatchCreateRequest) -> bool:
    return not create.range_end and 0 < create.start_revision < revision


def watch_id_of(request: rpc.WatchRequest) -> int:
    return request.cancel_request.watch_id or request.create_request.watch_id


async def wait_for_same_events(ours: WatchStream, theirs: WatchStream) -> None:
    # etcd serves watches of the past every 100 ms. Until then a compaction ends them, even if they have no events.
    await until(lambda: not scrape(theirs.endpoint)("etcd_debugging_mvcc_slow_watcher_total"))
    try:
        await until(lambda: (ours.events, ours.compacted) == (theirs.events, theirs.compacted))
    except TimeoutError:
        assert ours.compacted == theirs.compacted
        for watch_id in ours.events | theirs.events:
            assert ours.events.get(watch_id) == theirs.events.get(watch_id), f"watch {watch_id}"


async def check_requested_progress(endpoint: str) -> None:
    """Kubernetes serves a list from its cache once a progress response has reached the current revision."""
    server = WatchStream(endpoint)
    start = await server.revision() + 1
    for key in (b"watched", b"watched", b"other"):
        await server.write(put(key))
    await server.send(rpc.WatchRequest(create_request={"key": b"watched", "start_revision": start}))
    # etcd drops a progress request while a watch is catching up, so repeat the request.
    async with asyncio.timeout(WAIT_S):
        while server.first_progress is None:
            await server.send(rpc.WatchRequest(progress_request={}))
    assert server.first_progress == rpc.WatchResponse(header={"revision": start + 2}, watch_id=ALL_WATCHES)
    assert len(server.events[0]) == 2
    await server.close()


# The fixed seed reuses the id of a watch right after a compaction has ended it.
@pytest.mark.parametrize("seed", [780926287, fresh("parity")])
def test_watch_responses_match_etcd(tmp_path: Path, seed: int) -> None:
    with etcd() as their_server, run_cluster(tmp_path / "one", nodes=1) as our_server:
        asyncio.run(compare([their_server.endpoint(1), our_server.endpoint(1)], seeds=range(seed, seed + 2)))
        for endpoint in (their_server.endpoint(1), our_server.endpoint(1)):
            asyncio.run(check_requested_progress(endpoint))
